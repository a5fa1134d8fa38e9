//! The real servers, on ports of their own and with their data in a folder that goes with them.
//!
//! A test whose server is not installed says so on stderr and ends; `cargo test servers --
//! --nocapture` shows it.

use std::{
    io::ErrorKind,
    net::TcpListener,
    process::{Child, Command, Stdio},
    time::Duration,
};

use atoll_peers::{Peer, PeerError, config::Store, connect};
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use super::{PATIENCE, keeps_the_contract};

/// A process that ends with its test.
struct Server {
    process: Child,
    _data: TempDir,
}

impl Server {
    /// Starts a program in a folder of its own; `None`, with a word, if it is not installed.
    fn start(program: &str, arguments: &str) -> Option<Server> {
        let data = tempfile::tempdir().unwrap();
        let mut command = Command::new(program);
        command.args(arguments.split_whitespace()).current_dir(data.path());
        match command.stdout(Stdio::null()).stderr(Stdio::null()).spawn() {
            Ok(process) => Some(Server { process, _data: data }),
            Err(error) if error.kind() == ErrorKind::NotFound => {
                eprintln!("skipped: there is no {program} here");
                None
            }
            Err(error) => panic!("cannot start {program}: {error}"),
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.process.kill().expect("it is ours");
        self.process.wait().expect("it was killed");
    }
}

/// Ports that were free a moment ago.
fn ports<const COUNT: usize>() -> [u16; COUNT] {
    let listeners = [(); COUNT].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    listeners.map(|listener| listener.local_addr().unwrap().port())
}

/// Asks until the server has risen and promises something.
async fn risen(store: &Store) -> Box<dyn Peer> {
    let began = Instant::now();
    loop {
        let asked: Result<_, PeerError> = async {
            let mut peer = connect(store, PATIENCE).await?;
            peer.promise().await?;
            Ok(peer)
        }
        .await;
        match asked {
            Ok(peer) => return peer,
            Err(error) if began.elapsed() > RISING_MAX => panic!("it does not rise: {error}"),
            Err(_) => sleep(Duration::from_millis(20)).await,
        }
    }
}

const RISING_MAX: Duration = Duration::from_secs(60);

mod redis {
    use super::*;
    use atoll_peers::redis::RedisStore;

    /// A primary that fsyncs each write, and a replica that a put waits for.
    #[tokio::test]
    async fn redis_keeps_the_contract() {
        let [port, second] = ports();
        let settings = "--bind 127.0.0.1 --save --appendonly yes --appendfsync always \
                        --repl-diskless-sync-delay 0";
        let Some(_primary) = Server::start("redis-server", &format!("{settings} --port {port}"))
        else {
            return;
        };
        let follows = format!("{settings} --port {second} --replicaof 127.0.0.1 {port}");
        let _replica = Server::start("redis-server", &follows).expect("the first one was there");
        let store = |port, wait| {
            Store::Redis(RedisStore {
                address: format!("127.0.0.1:{port}"),
                wait: Some(wait),
                waitaof: None,
            })
        };

        let promise = keeps_the_contract(risen(&store(port, 1)).await).await;
        assert_eq!(promise.to_string(), "2 of 2, fsynced on 1");
        let alone = keeps_the_contract(risen(&store(port, 0)).await).await;
        assert_eq!(alone.to_string(), "1 of 2, fsynced");

        let refuses = async |store: Store| {
            let mut redis = connect(&store, PATIENCE).await.unwrap();
            redis.promise().await.unwrap_err().to_string()
        };
        let lonely = refuses(store(port, 2)).await;
        assert_eq!(lonely, "puts shall wait for 2 replicas and 1 follow");
        let replica = refuses(store(second, 0)).await;
        assert!(replica.contains("name its primary"), "{replica}");
    }
}

mod etcd {
    use super::*;
    use atoll_peers::etcd::EtcdStore;

    #[tokio::test]
    async fn etcd_keeps_the_contract() {
        let [clients, members] = ports().map(|port: u16| format!("http://127.0.0.1:{port}"));
        let arguments = format!(
            "--data-dir . --listen-client-urls {clients} --advertise-client-urls {clients} --listen-peer-urls {members} \
             --initial-advertise-peer-urls {members} --initial-cluster default={members}"
        );
        let Some(_server) = Server::start("etcd", &arguments) else { return };
        let store = |serializable| {
            Store::Etcd(EtcdStore { endpoints: vec![clients.clone()], serializable })
        };
        for serializable in [false, true] {
            let promise = keeps_the_contract(risen(&store(serializable)).await).await;
            assert_eq!(promise.to_string(), "1 of 1, fsynced");
        }
    }
}
