//! A real Redis server for tests, on a port of its own, with nothing on disk. It ends with whoever
//! started it. `TEST_REDIS_SERVER` names another program that does the same, such as
//! `valkey-server`.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use crate::free_port;

/// How long the server may take.
const PATIENCE: Duration = Duration::from_secs(60);

pub struct Server {
    /// Where it listens, on 127.0.0.1.
    pub port: u16,
    folder: tempfile::TempDir,
    /// The configuration file, which must be the first argument.
    config_file: Option<PathBuf>,
    arguments: Vec<String>,
    child: Option<Child>,
}

impl Default for Server {
    fn default() -> Self {
        Self::start()
    }
}

fn program() -> String {
    std::env::var("TEST_REDIS_SERVER").unwrap_or_else(|_| "redis-server".into())
}

impl Server {
    /// Whether there is a program to start.
    #[must_use]
    pub fn is_installed() -> bool {
        Command::new(program())
            .arg("--version")
            .stdout(Stdio::null())
            .status()
            .is_ok()
    }

    #[must_use]
    pub fn start() -> Self {
        Self::start_with(&[])
    }

    /// The same with further arguments, such as `--requirepass`.
    #[must_use]
    pub fn start_with(arguments: &[&str]) -> Self {
        Self::start_configured(None, arguments)
    }

    /// Starts a Sentinel. `config` is the text of its configuration file.
    #[must_use]
    pub fn start_sentinel(config: &str, arguments: &[&str]) -> Self {
        Self::start_configured(Some(config), &[arguments, &["--sentinel"]].concat())
    }

    fn start_configured(config: Option<&str>, arguments: &[&str]) -> Self {
        let arguments = arguments
            .iter()
            .map(|&argument| argument.to_owned())
            .collect();
        let folder = tempfile::tempdir().unwrap();
        let config_file = config.map(|config| {
            let file = folder.path().join("redis.conf");
            std::fs::write(&file, config).unwrap();
            file
        });
        let mut server = Self {
            port: free_port(),
            folder,
            config_file,
            arguments,
            child: None,
        };
        server.launch();
        server
    }

    /// Starts it, after it was stopped, on the same port.
    pub fn launch(&mut self) {
        let port = self.port.to_string();
        let mut command = Command::new("setpriv");

        // The kernel tells it when whoever started it has ended, however that was.
        command.args(["--pdeathsig", "KILL", "--", &program()]);
        command.args(&self.config_file);
        command.args(["--port", &port, "--bind", "127.0.0.1"]);

        command
            .args([
                "--save",
                "",
                "--appendonly",
                "no",
                "--loglevel",
                "warning",
                "--dir",
            ])
            .arg(self.folder.path());

        command
            .args(&self.arguments)
            .stdin(Stdio::null())
            .stdout(Stdio::null());
        self.child = Some(command.spawn().unwrap());
        let end = Instant::now() + PATIENCE;
        while TcpStream::connect(("127.0.0.1", self.port)).is_err() {
            let exited = self.child.as_mut().unwrap().try_wait().unwrap();
            assert!(
                exited.is_none() && Instant::now() < end,
                "Redis did not start: is it installed?"
            );
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    pub fn stop(&mut self) {
        if let Some(mut child) = self.child.take() {
            // It may have ended already.
            let _killed = child.kill();
            let _ended = child.wait();
        }
    }

    #[must_use]
    pub fn pid(&self) -> u32 {
        self.child.as_ref().unwrap().id()
    }

    /// Sends it a signal, such as STOP.
    pub fn signal(&self, signal: &str) {
        crate::signal(self.pid(), signal);
    }

    #[must_use]
    pub fn url(&self) -> String {
        format!("redis://127.0.0.1:{}", self.port)
    }

    /// Gives it one command; the first line it answers.
    pub fn command(&self, words: &[&[u8]]) -> String {
        let mut client = self.client();
        client.say(words);
        client.line()
    }

    /// The answer to `INFO replication`.
    #[must_use]
    pub fn replication_info(&self) -> String {
        let mut client = self.client();
        client.say(&[b"INFO", b"replication"]);
        String::from_utf8(client.value()).unwrap()
    }

    /// Counts the subscribers of a channel at this server.
    #[must_use]
    pub fn subscribers(&self, channel: &str) -> u64 {
        let mut client = self.client();
        client.say(&[b"PUBSUB", b"NUMSUB", channel.as_bytes()]);
        let count = String::from_utf8(client.array().pop().unwrap()).unwrap();
        count[1..].parse().unwrap()
    }

    /// Connects, and logs in if the server was started with `--requirepass`.
    fn client(&self) -> Client {
        let mut client = Client::new(self.port);
        let mut pairs = self.arguments.windows(2);
        if let Some(pair) = pairs.find(|pair| pair[0] == "--requirepass") {
            client.say(&[b"AUTH", pair[1].as_bytes()]);
            assert_eq!(client.line(), "+OK");
        }
        client
    }

    /// Publishes; gives how many heard it.
    pub fn publish(&self, channel: &str, message: &[u8]) -> u64 {
        let answer = self.command(&[b"PUBLISH", channel.as_bytes(), message]);
        answer
            .strip_prefix(':')
            .and_then(|count| count.parse().ok())
            .unwrap_or_else(|| panic!("{answer}"))
    }

    /// Listens to all channels that begin like this.
    #[must_use]
    pub fn listen(&self, prefix: &str) -> Listener {
        let mut client = self.client();
        client.say(&[b"PSUBSCRIBE", format!("{prefix}*").as_bytes()]);
        client.array();
        Listener(client)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Hears what is published.
pub struct Listener(Client);

impl Listener {
    /// The channel and the message of the next publication.
    #[allow(clippy::should_implement_trait, reason = "it never ends: it waits")]
    pub fn next(&mut self) -> (String, Vec<u8>) {
        let mut parts = self.0.array();
        let message = parts.pop().unwrap();
        (String::from_utf8(parts.pop().unwrap()).unwrap(), message)
    }
}

struct Client(BufReader<TcpStream>);

impl Client {
    fn new(port: u16) -> Self {
        let stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        Self(BufReader::new(stream))
    }

    fn say(&mut self, words: &[&[u8]]) {
        let mut bytes = format!("*{}\r\n", words.len()).into_bytes();
        for word in words {
            bytes.extend(format!("${}\r\n", word.len()).into_bytes());
            bytes.extend_from_slice(word);
            bytes.extend_from_slice(b"\r\n");
        }
        self.0.get_mut().write_all(&bytes).unwrap();
    }

    fn line(&mut self) -> String {
        let mut line = String::new();
        self.0.read_line(&mut line).unwrap();
        line.trim_end().to_owned()
    }

    fn array(&mut self) -> Vec<Vec<u8>> {
        let count: usize = self.line()[1..].parse().unwrap();
        (0..count).map(|_| self.value()).collect()
    }

    /// Reads a string, or an integer with its leading colon.
    fn value(&mut self) -> Vec<u8> {
        let head = self.line();
        if head.starts_with(':') {
            return head.into_bytes();
        }
        let mut value = vec![0; head[1..].parse::<usize>().unwrap() + 2];
        self.0.read_exact(&mut value).unwrap();
        value.truncate(value.len() - 2);
        value
    }
}
