//! Many clients that start at the same time, as with cron or `xargs -P`.

use std::{
    io::{BufRead, BufReader},
    process::{Child, Stdio},
    sync::Arc,
};

use atoll_ring::{ClusterId, Epoch, NodeId};
use atoll_transport::{Caller, Handler, HandlerReply, Identity, Quic};
use atoll_wire::{Envelope, Request};

use crate::testnet::ProcessTestnet;

/// A node keeps at most 64 unfinished handshakes per address and drops the oldest. A dropped client
/// must retry instead of reporting that the cluster is down. The request timeout is generous, so
/// only connecting is tested.
#[test]
fn eighty_concurrent_clients_all_connect() {
    let testnet = ProcessTestnet::up(5, 21_240);
    let put = |number: u32| -> Child {
        let key = format!("k{number}");
        let mut command = testnet.command(&["put", &key, "v", "--timeout", "30s"]);
        command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().expect("the program runs")
    };
    let children: Vec<Child> = (0..80).map(put).collect();
    for child in children {
        let output = child.wait_with_output().expect("the command can be awaited");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }
    assert_eq!(testnet.ok(&["keys", "--prefix", "k", "--all"]).lines().count(), 80);
}

/// Regression test: a command gave up after one attempt of four seconds, regardless of `--timeout`.
#[test]
fn command_tries_to_connect_until_its_timeout() {
    let testnet = ProcessTestnet::up(1, 21_280);
    testnet.ok(&["testnet", "pause", "n1"]);
    let mut command = testnet.command(&["put", "k", "v", "--timeout", "60s"]);
    let mut child = command.stderr(Stdio::piped()).spawn().expect("the program runs");
    let mut lines = BufReader::new(child.stderr.take().expect("a pipe")).lines();
    let warning = lines.next().expect("a line").expect("text");
    testnet.ok(&["testnet", "resume", "n1"]);
    assert!(child.wait().expect("the command ends").success(), "{warning}");
    assert!(warning.ends_with("(no response); retrying"), "{warning}");
}

/// A node that accepts connections and answers no request.
struct BusyNode(ClusterId);

impl Handler for BusyNode {
    fn node(&self) -> NodeId {
        NodeId(1)
    }

    fn cluster(&self) -> ClusterId {
        self.0
    }

    fn epoch(&self) -> Epoch {
        Epoch(1)
    }

    fn handle(self: Arc<Self>, _: Caller, _: Envelope, _: Request) -> HandlerReply {
        HandlerReply::Deferred(Box::pin(std::future::pending()))
    }
}

/// Regression test: a command gave up on busy nodes after 20 seconds, regardless of `--timeout`.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn command_retries_busy_nodes_until_its_timeout() {
    const PORT: u16 = 21_290;
    let testnet = ProcessTestnet::up(1, PORT);
    let node = BusyNode(testnet.client().await.view().cluster());
    testnet.ok(&["testnet", "kill", "n1"]);
    let file = |name| testnet.dir().join(name);
    let identity = Identity::load(&file("ca.pem"), &file("n1/node.pem"), &file("n1/node.key"));
    let quic = Quic::bind(([127, 0, 0, 1], PORT).into(), &identity.expect("the node's files"));
    tokio::spawn(async move { quic.expect("a free port").serve(Arc::new(node)).await });

    let mut command = testnet.command(&["put", "k", "v", "--timeout", "60s"]);
    let mut child = command.stderr(Stdio::piped()).spawn().expect("the program runs");
    let lines = BufReader::new(child.stderr.take().expect("a pipe")).lines();
    let warning = lines.map_while(Result::ok).find(|line| line.contains("did not send a view"));
    child.kill().and_then(|()| child.wait()).expect("the command ends");
    assert!(warning.as_ref().is_some_and(|line| line.ends_with("; retrying")), "{warning:?}");
}
