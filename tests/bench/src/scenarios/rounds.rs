//! Measures a server and its baseline in rounds, so that whatever else the machine does meets both.

use std::collections::VecDeque;
use std::path::Path;
use std::time::Duration;

use super::{Measured, Sample, Scale, measure};
use crate::contender::Contender;
use crate::process::{Process, own_cpu};

/// Rounds of each load; the median counts.
pub const ROUNDS: usize = 5;

/// A load, and the process that bears it.
pub struct Load<'a, F> {
    pub name: String,
    pub process: &'a Process,
    /// Runs the load for so long.
    pub run: F,
}

impl<F: FnMut(Duration) -> Sample> Load<'_, F> {
    fn round(&mut self, time: Duration) -> Measured {
        let server = self.process.cpu();
        let own = own_cpu();
        let wakeups = self.process.wakeups();
        let sample = (self.run)(time);
        let server = self.process.cpu() - server;
        let own = own_cpu() - own;
        let wakeups =
            self.process.wakeups().saturating_sub(wakeups) as f64 * 1e3 / sample.deliveries as f64;
        let note = format!("{wakeups:.1} thread wake-ups per 1,000");
        Measured {
            note,
            ..measure(self.name.clone(), sample, server, own)
        }
    }
}

/// The rows of a load and of its baseline: the round with the median ratio of rates, and the median
/// ratio of CPU.
pub fn in_rounds(
    scale: &Scale,
    mut ours: Load<'_, impl FnMut(Duration) -> Sample>,
    mut base: Load<'_, impl FnMut(Duration) -> Sample>,
) -> [Measured; 2] {
    let mut pairs: Vec<[Measured; 2]> = (0..ROUNDS)
        .map(|_| {
            let base = base.round(scale.round());
            [ours.round(scale.round()), base]
        })
        .collect();

    let cpu = |[ours, base]: &[Measured; 2]| {
        ours.cpu_per_million.unwrap() / base.cpu_per_million.unwrap()
    };
    let cpu_of_floor = median(pairs.iter().map(cpu));
    let rate = |[ours, base]: &[Measured; 2]| ours.per_second.unwrap() / base.per_second.unwrap();
    pairs.sort_by(|a, b| rate(a).total_cmp(&rate(b)));

    let least = rate(&pairs[0]);
    let most = rate(&pairs[ROUNDS - 1]);
    let of_floor = Some(rate(&pairs[ROUNDS / 2]));
    let [ours, base] = pairs.swap_remove(ROUNDS / 2);
    let note = format!(
        "{}; rounds from {:.0} to {:.0} %",
        ours.note,
        least * 100.0,
        most * 100.0
    );

    [
        Measured {
            of_floor,
            cpu_of_floor: Some(cpu_of_floor),
            note,
            ..ours
        },
        base,
    ]
}

/// Runs a load, which starts its own node, on this build and on those of `--against`, in rounds.
/// Gives each build's round with the median CPU in its first row; that of another build also says
/// what this one takes of it.
pub fn on_each_build(scale: &Scale, run: impl Fn(&Path) -> Vec<Measured>) -> Vec<Measured> {
    side_by_side(scale, |binary| {
        let binary = binary.to_owned();
        let run = &run;
        move || Some(run(&binary))
    })
}

/// The same, for a load that runs in slices and gives its rows with the last. Within a round, the
/// builds alternate slice by slice: a machine's speed changes within a second by more than builds
/// differ.
pub fn side_by_side<S>(scale: &Scale, start: impl Fn(&Path) -> S) -> Vec<Measured>
where
    S: FnMut() -> Option<Vec<Measured>>,
{
    let builds = scale
        .contenders
        .iter()
        .filter_map(|contender| Some((contender, contender.binary()?)));
    let mut builds: Vec<_> = builds
        .map(|(contender, binary)| (contender, binary, Vec::new()))
        .collect();

    for round in 0..if builds.len() == 1 { 1 } else { ROUNDS } {
        let mut order: Vec<_> = builds.iter_mut().collect();
        // Whoever always came second would meet what the first left in the kernel.
        let first = round % order.len();
        order.rotate_left(first);
        let mut running: VecDeque<_> = order
            .into_iter()
            .map(|(_, binary, rounds)| (start(binary), rounds))
            .collect();

        while let Some((mut slice, rounds)) = running.pop_front() {
            match slice() {
                Some(rows) => rounds.push(rows),
                None => running.push_back((slice, rounds)),
            }
        }
    }

    if let [(_, _, rounds)] = builds.as_mut_slice() {
        return rounds.remove(0);
    }

    let cpu = |rows: &Vec<Measured>| rows[0].cpu_per_million.unwrap();
    let own: Vec<f64> = builds[0].2.iter().map(cpu).collect();
    let rows = builds.into_iter().flat_map(|(contender, _, mut rounds)| {
        let mut ratios: Vec<f64> = own
            .iter()
            .zip(&rounds)
            .map(|(own, rows)| own / cpu(rows))
            .collect();
        ratios.sort_by(f64::total_cmp);
        rounds.sort_by(|a, b| cpu(a).total_cmp(&cpu(b)));

        let mut rows = rounds.swap_remove(ROUNDS / 2);
        if !matches!(contender, Contender::Own) {
            let [least, middle, most] = [0, ROUNDS / 2, ROUNDS - 1].map(|at| ratios[at]);
            let ratio = format!(
                "this build takes {middle:.2} of its CPU, rounds from {least:.2} to {most:.2}"
            );
            rows[0].note = [ratio.as_str(), &rows[0].note]
                .join("; ")
                .trim_end_matches("; ")
                .to_owned();
        }

        rows.into_iter().map(|row| Measured {
            name: contender.row(&row.name),
            ..row
        })
    });
    rows.collect()
}

pub fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}
