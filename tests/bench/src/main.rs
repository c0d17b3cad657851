//! Measures a node beside the floor: a bare epoll loop that writes the same frames to as many
//! loopback sockets. One thread generates the load and takes what comes; figures are ratios, and
//! seconds of CPU, of one run.
//!
//! # Layout
//! * this file: which scenarios, and the table
//! * [`floor`], [`bare_http`]: the baselines; [`contender`]: who is compared with them;
//!   [`process`]: what each uses
//! * [`node`]: the node under test; [`nodes`]: several, linked
//! * [`door`]: opens connections; [`fleet`]: holds them; [`wire`], [`order`], [`roster`]: count
//!   what comes on each
//! * [`scenarios`]: what is measured
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a measurement that fails ends"
)]
#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "it speaks to a person"
)]
#![allow(clippy::disallowed_methods, reason = "a benchmark reads real time")]
#![allow(clippy::cast_precision_loss, reason = "figures are rounded anyway")]

mod bare_http;
mod contender;
mod door;
mod fleet;
mod floor;
mod node;
mod nodes;
mod order;
mod process;
mod roster;
mod scenarios;
mod wire;

use std::path::PathBuf;
use std::time::Duration;

use clap::Parser;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use self::contender::Contender;
use self::scenarios::{Measured, Scale};

/// What a process may have open besides the sockets under test.
const SPARE_DESCRIPTORS: u64 = 1_000;

/// Measures a node beside the floor of this machine, in one run.
#[derive(Parser)]
#[command(name = "scripts/bench", bin_name = "scripts/bench")]
struct Arguments {
    /// Runs the scenarios whose name holds one of these words, or all. The word `short` shortens them.
    words: Vec<String>,
    /// Also measures the server that this shell command starts on 127.0.0.1:$PORT.
    #[arg(long, value_name = "COMMAND")]
    peer: Vec<String>,
    /// Also measures this binary of Muster, such as a build from before a change.
    #[arg(long, value_name = "BINARY")]
    against: Vec<PathBuf>,
    /// How long a load of a `short` run lasts, for tests of this program.
    #[arg(long, hide = true, default_value_t = 1_500)]
    short_ms: u64,
}

fn main() {
    let descriptors = raise_descriptors();
    match std::env::args().skip(1).collect::<Vec<_>>().as_slice() {
        [name, address] if name == "floor" => return floor::run(address),
        [name, address] if name == "bare-http" => return bare_http::run(address),
        _ => {}
    }

    let Arguments {
        mut words,
        peer,
        against,
        short_ms,
    } = Arguments::parse();
    let short = words.extract_if(.., |word| word == "short").count() > 0;
    let is_in = |word: &String, name: &str| name.contains(word.as_str());
    if let Some(word) = words
        .iter()
        .find(|word| !scenarios::ALL.iter().any(|(name, _)| is_in(word, name)))
    {
        let names: Vec<&str> = scenarios::ALL.iter().map(|(name, _)| *name).collect();
        eprintln!(
            "No scenario has `{word}` in its name. There are: {}.",
            names.join(", ")
        );
        std::process::exit(2);
    }

    let others = against
        .into_iter()
        .map(Contender::Build)
        .chain(peer.into_iter().map(Contender::Peer));
    let contenders = std::iter::once(Contender::Own).chain(others).collect();
    let sockets = usize::try_from(descriptors - SPARE_DESCRIPTORS)
        .unwrap_or(usize::MAX)
        .min(19_000);
    println!(
        "{}; {descriptors} descriptors, so at most {sockets} sockets.",
        machine()
    );

    let scale = if short {
        let time = Duration::from_millis(short_ms);
        let pause = Duration::from_secs(2);
        Scale {
            time,
            many: sockets.min(4_000),
            pause,
            part: 0.1,
            contenders,
        }
    } else {
        Scale {
            time: Duration::from_secs(6),
            many: sockets,
            pause: Duration::from_secs(30),
            part: 1.0,
            contenders,
        }
    };

    let mut rows = Vec::new();
    for (name, run) in scenarios::ALL {
        if words.is_empty() || words.iter().any(|word| is_in(word, name)) {
            eprintln!("{name} …");
            rows.extend(run(&scale));
        }
    }

    print_table(&rows);
}

/// The processor and kernel, without which the figures mean little.
fn machine() -> String {
    let read = |path| std::fs::read_to_string(path).unwrap_or_default();
    let processors = read("/proc/cpuinfo");
    let model = processors
        .lines()
        .find_map(|line| line.strip_prefix("model name")?.split_once(": "));
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let model = model.map_or("an unnamed processor", |(_, name)| name);
    let kernel = read("/proc/sys/kernel/osrelease");
    format!("{cores} cores of {model}, Linux {}", kernel.trim())
}

/// Raises the limit of open files as far as it may go; gives what it is then.
fn raise_descriptors() -> u64 {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: limit.maximum,
        maximum: limit.maximum,
    };
    if setrlimit(Resource::Nofile, raised).is_err() {
        return limit.current.unwrap_or(1_024);
    }
    limit.maximum.unwrap_or(1_048_576)
}

fn print_table(rows: &[Measured]) {
    println!(
        "\n| scenario | deliveries/s | of the floor, or of local | CPU s/million | times the floor, or local | p50 ms | p99 ms | generator CPU | other |\n\
         | --- | ---: | ---: | ---: | ---: | ---: | ---: | ---: | --- |"
    );
    let or_dash = |value: Option<f64>, digits: usize| {
        value.map_or("–".to_owned(), |value| format!("{value:.digits$}"))
    };

    for row in rows {
        println!(
            "| {} | {} | {} | {} | {} | {} | {} | {} | {} |",
            row.name,
            or_dash(row.per_second, 0),
            row.of_floor
                .or(row.of_local)
                .map_or("–".to_owned(), |ratio| format!("{:.0} %", ratio * 100.0)),
            or_dash(row.cpu_per_million, 2),
            or_dash(row.cpu_of_floor, 2),
            or_dash(row.p50_ms, 2),
            or_dash(row.p99_ms, 2),
            row.generator_cpu
                .map_or("–".to_owned(), |share| format!("{:.0} %", share * 100.0)),
            row.note,
        );
    }
}
