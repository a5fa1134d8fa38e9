//! Tests against real servers, each on its own ports and with a temporary data directory.
//!
//! A test whose server is not installed prints a message to stderr and passes. Run
//! `cargo test servers -- --nocapture` to see it.

use std::{
    io::ErrorKind,
    net::TcpListener,
    process::{Child, Command, Stdio},
    time::Duration,
};

use atoll_peers::{PeerError, PeerStore, config::StoreConfig, connect};
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use super::{TIMEOUT, check_contract};

/// A server process that is killed on drop.
struct ServerProcess {
    process: Child,
    _data: TempDir,
}

impl ServerProcess {
    /// Starts a program in a temporary directory. Prints a message and returns `None` if it is not
    /// installed.
    fn start(program: &str, arguments: &str) -> Option<ServerProcess> {
        let data = tempfile::tempdir().unwrap();
        let mut command = Command::new(program);
        command.args(arguments.split_whitespace()).current_dir(data.path());
        match command.stdout(Stdio::null()).stderr(Stdio::null()).spawn() {
            Ok(process) => Some(ServerProcess { process, _data: data }),
            Err(error) if error.kind() == ErrorKind::NotFound => {
                eprintln!("skipped: {program} is not installed");
                None
            }
            Err(error) => panic!("cannot start {program}: {error}"),
        }
    }
}

impl Drop for ServerProcess {
    fn drop(&mut self) {
        self.process.kill().expect("kill the server");
        self.process.wait().expect("wait for the server");
    }
}

/// Returns ports that are currently free.
fn ports<const COUNT: usize>() -> [u16; COUNT] {
    let listeners = [(); COUNT].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    listeners.map(|listener| listener.local_addr().unwrap().port())
}

/// Connects repeatedly until the server reports its guarantees.
async fn wait_until_ready(store: &StoreConfig) -> Box<dyn PeerStore> {
    let started_at = Instant::now();
    loop {
        let attempt: Result<_, PeerError> = async {
            let mut peer = connect(store, TIMEOUT).await?;
            peer.guarantee().await?;
            Ok(peer)
        }
        .await;
        match attempt {
            Ok(peer) => return peer,
            Err(error) if started_at.elapsed() > STARTUP_TIMEOUT => {
                panic!("the server did not start: {error}")
            }
            Err(_) => sleep(Duration::from_millis(20)).await,
        }
    }
}

const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);

mod redis {
    use super::*;
    use atoll_peers::redis::RedisPeerSettings;

    /// A primary that fsyncs each write, and a replica that a put waits for.
    #[tokio::test]
    async fn redis_satisfies_the_contract() {
        let [port, second] = ports();
        let settings = "--bind 127.0.0.1 --save --appendonly yes --appendfsync always \
                        --repl-diskless-sync-delay 0";
        let Some(_primary) =
            ServerProcess::start("redis-server", &format!("{settings} --port {port}"))
        else {
            return;
        };
        let replica_args = format!("{settings} --port {second} --replicaof 127.0.0.1 {port}");
        let _replica =
            ServerProcess::start("redis-server", &replica_args).expect("redis-server is installed");
        let store = |port, wait| {
            StoreConfig::Redis(RedisPeerSettings {
                address: format!("127.0.0.1:{port}"),
                wait: Some(wait),
                waitaof: None,
            })
        };

        let guarantee = check_contract(wait_until_ready(&store(port, 1)).await).await;
        assert_eq!(guarantee.to_string(), "2 of 2, fsynced on 1");
        let alone = check_contract(wait_until_ready(&store(port, 0)).await).await;
        assert_eq!(alone.to_string(), "1 of 2, fsynced");

        let refuses = async |store: StoreConfig| {
            let mut redis = connect(&store, TIMEOUT).await.unwrap();
            redis.guarantee().await.unwrap_err().to_string()
        };
        let too_few_replicas = refuses(store(port, 2)).await;
        assert_eq!(
            too_few_replicas,
            "puts are configured to wait for 2 replicas, but only 1 are online"
        );
        let replica = refuses(store(second, 0)).await;
        assert!(replica.contains("to its primary"), "{replica}");
    }
}

mod etcd {
    use super::*;
    use atoll_peers::etcd::EtcdStore;

    #[tokio::test]
    async fn etcd_satisfies_the_contract() {
        let [clients, members] = ports().map(|port: u16| format!("http://127.0.0.1:{port}"));
        let arguments = format!(
            "--data-dir . --listen-client-urls {clients} --advertise-client-urls {clients} \
             --listen-peer-urls {members} --initial-advertise-peer-urls {members} \
             --initial-cluster default={members}"
        );
        let Some(_server) = ServerProcess::start("etcd", &arguments) else { return };
        let store = |serializable| {
            StoreConfig::Etcd(EtcdStore { endpoints: vec![clients.clone()], serializable })
        };
        for serializable in [false, true] {
            let guarantee = check_contract(wait_until_ready(&store(serializable)).await).await;
            assert_eq!(guarantee.to_string(), "1 of 1, fsynced");
        }
    }
}
