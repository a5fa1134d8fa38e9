//! Kills one owner at a time with SIGKILL and reads back every acknowledged write.

use atoll_client::{ConsistencyLevel, Options, QuorumRequest};

use crate::testnet::ProcessTestnet;

#[tokio::test]
async fn two_hundred_acknowledged_writes_survive_kills() {
    let testnet = ProcessTestnet::up(5, 23_000);
    let client = testnet.client().await;
    let options =
        Options { timeout: Some(std::time::Duration::from_secs(5)), ..Options::default() };
    let mut acknowledged = Vec::new();
    for number in 0..200u32 {
        if number % 40 == 20 {
            testnet.ok(&["testnet", "kill", &format!("n{}", number / 40 + 1)]);
        }
        if number % 40 == 39 {
            testnet.ok(&["testnet", "start", &format!("n{}", number / 40 + 1)]);
        }
        let key = format!("key-{number}");
        // a put may coincide with the kill; only acknowledged writes are checked
        if client.put(key.as_bytes(), number.to_string(), None, &options).await.is_ok() {
            acknowledged.push(number);
        }
    }
    assert!(acknowledged.len() >= 190, "only {} of 200 were acknowledged", acknowledged.len());
    let read_two =
        QuorumRequest { r: Some(ConsistencyLevel::Count(2)), ..QuorumRequest::default() };
    let read_two = Options { quorum: read_two, ..options };
    for number in acknowledged {
        let key = format!("key-{number}");
        let read = client.get(key.as_bytes(), &read_two).await.expect("all nodes are up");
        let values: Vec<_> = read.values.iter().map(|value| value.bytes.clone()).collect();
        assert_eq!(values, [number.to_string()], "{key}");
    }
    client.close().await;
}
