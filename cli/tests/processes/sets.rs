//! Sets, whose elements are rows.

use atoll_client::{ErrorCode, Operation, Options, ReadValue, SET_READ_ELEMENTS_MAX};

use crate::{rows::CommandBucket, testnet::ProcessTestnet};

#[tokio::test]
async fn set_too_large_for_one_read_is_paged_counted_and_tested() {
    let testnet = ProcessTestnet::shared(1);
    let sets = CommandBucket::create(testnet, "sets-large", "set");
    let client = testnet.client().await;
    let options = Options { bucket: Some("sets-large".into()), ..Options::default() };
    let elements: Vec<_> = (0..SET_READ_ELEMENTS_MAX).map(|at| format!("{at:05}").into()).collect();
    let invalid = Operation::Add([elements.clone(), vec!["z".repeat(1025).into()]].concat());
    let refused = client.change("k", &invalid, None, &options).await.expect_err("too long");
    assert_eq!(refused.code(), Some(ErrorCode::KeyLength));
    assert!(!client.contains("k", "00000", &options).await.expect("a set"));

    client.change("k", &Operation::Add(elements.clone()), None, &options).await.expect("a set");
    assert_eq!(
        client.read("k", &options).await.expect("at the limit").value,
        ReadValue::Set(elements)
    );
    client.close().await;
    assert_eq!(sets.json("set add k 00007 new new")["after"]["added"], 1);
    sets.fails("get k", 8, "atoll set members");
    assert_eq!(sets.plain("set members k --count"), "10001\n");
    assert_eq!(sets.plain("set members k --reverse --limit 2"), "new\n09999\n");
    assert_eq!(sets.plain("set members k --from 08500").lines().count(), 1501);
    assert_eq!(sets.json("set rem k new never")["after"]["removed"], 1);
    assert_eq!([sets.run("set has k new").code, sets.run("set has k 00007").code], [3, 0]);
}

/// The key looks like the record key of a row, but names a set.
#[test]
fn whole_set_is_replaced_read_exported_and_deleted() {
    let testnet = ProcessTestnet::shared(1);
    let sets = CommandBucket::create(testnet, "sets-whole", "set");
    assert!(testnet.ok(&["bucket", "list", "sets-whole", "-o", "plain"]).contains("\tset\t"));
    sets.plain("set add %%k%00%01 old a");
    let line = "%%k%00%01\t%%, a\texpires=2096-01-01T00:00:00.000Z\n";
    sets.piped("mput", line);
    assert_eq!(sets.plain("mget %%k%00%01"), line);
    sets.plain("set add %%k%00%01 permanent");

    let export = sets.plain("export");
    assert_eq!(export.matches("expires_ms").count(), 2, "{export}");
    assert_eq!(sets.plain("del %%k%00%01"), "3\n");
    sets.fails("del %%k%00%01", 3, "no elements");
    assert_eq!(sets.piped("import", &export), "3\n");
    assert_eq!(sets.plain("get %%k%00%01"), "%%\na\npermanent\n");
    sets.plain("set rem %%k%00%01 permanent");
    assert_eq!(sets.plain("mget %%k%00%01"), line);
    sets.fails("debug residuals %%k%00%01", 2, "--sort");
}
