//! Changes of a bucket's N and datacenters in the membership state machine.

use atoll_ring::{
    ALTERED_BUCKETS_MAX, Alteration, MembershipCommand, PartitionOwners, Replication, RingBucket,
    TopologyChange, Transition, View,
};

use crate::datacenters::{apply, begin, cluster, commit, complete, finish, name, replicas};

/// Returns a bucket that was created with N = 3 in all datacenters.
fn bucket(number: usize) -> RingBucket {
    RingBucket { initial: Replication::everywhere(3), id: Some((number as u128).to_be_bytes()) }
}

/// Alters bucket 0 under the name `default`.
fn alter(n: Option<u8>, datacenters: Option<&[&str]>) -> TopologyChange {
    let datacenters = datacenters.map(|names| names.iter().map(|it| name(it)).collect());
    let buckets = vec![("default".into(), bucket(0))];
    TopologyChange::Replication(Alteration { buckets, n, datacenters })
}

fn refusal(view: &View, change: &TopologyChange) -> String {
    commit(view, change).map(drop).unwrap_err().to_string()
}

/// Returns the sizes of a bucket's owner lists in each partition.
fn owner_counts(view: &View, bucket: RingBucket) -> Vec<Vec<usize>> {
    let counts = |partition| match view.bucket_owners(partition, bucket) {
        PartitionOwners::One(owners) => vec![owners.len()],
        PartitionOwners::Joint { old, new } => vec![old.len(), new.len()],
    };
    view.partitions().all().map(counts).collect()
}

#[test]
fn only_the_altered_bucket_in_a_moving_partition_has_two_owner_lists() {
    let scheduled = commit(&cluster(&[3], "3"), &alter(Some(1), None)).unwrap();
    assert_eq!(owner_counts(&scheduled, bucket(0)), [[3]; 8]);
    let mixed = begin(&finish(&begin(&scheduled, 1)), 1);
    let counts = owner_counts(&mixed, bucket(0));
    for stage in [&[1][..], &[3, 1], &[3]] {
        assert!(counts.iter().any(|it| it == stage), "{stage:?} in {counts:?}");
    }
    assert_eq!(owner_counts(&mixed, bucket(1)), [[3]; 8]);

    let decoded: View = postcard::from_bytes(&postcard::to_vec(&mixed).unwrap()).unwrap();
    assert_eq!(decoded, mixed);
    let done = complete(&decoded);
    assert_eq!(owner_counts(&done, bucket(0)), [[1]; 8]);
    assert_eq!(done.alteration_progress(), None);
}

#[test]
fn alteration_that_is_cancelled_before_any_partition_finishes_leaves_no_trace() {
    let moving = begin(&commit(&cluster(&[3], "3"), &alter(Some(1), None)).unwrap(), 1);
    let cancelled = apply(&moving, MembershipCommand::Cancel).unwrap();
    assert_eq!(cancelled.replication(bucket(0)), Transition::settled(bucket(0).initial));
    assert!(commit(&cancelled, &alter(Some(2), None)).is_ok());
}

#[test]
fn minimum_replica_count_follows_the_current_n_of_the_default_bucket() {
    let lowered = complete(&commit(&cluster(&[5], "3"), &alter(Some(2), None)).unwrap());
    assert!(commit(&lowered, &replicas("2")).is_ok());
    assert!(refusal(&lowered, &replicas("1")).contains("at least 2"));

    let five = complete(&commit(&lowered, &replicas("5")).unwrap());
    let raised = complete(&commit(&five, &alter(Some(5), None)).unwrap());
    assert!(refusal(&raised, &replicas("3")).contains("at least 5"));
}

#[test]
fn alteration_that_adds_and_removes_owners_names_its_two_steps() {
    let view = complete(&commit(&cluster(&[3, 3], "3"), &alter(None, Some(&["eu"]))).unwrap());
    let message = refusal(&view, &alter(Some(1), Some(&[])));
    let steps = "run `atoll bucket alter default --n 3 --datacenters all --wait`, then `atoll \
                 bucket alter default --n 1 --datacenters all`";
    assert!(message.contains(steps), "{message}");
    let wide = complete(&commit(&view, &alter(Some(3), Some(&[]))).unwrap());
    assert!(commit(&wide, &alter(Some(1), Some(&[]))).is_ok());
}

#[test]
fn default_bucket_is_unpinned_when_its_only_datacenter_is_declared_dead() {
    let view = complete(&commit(&cluster(&[3, 3], "3"), &alter(None, Some(&["eu"]))).unwrap());
    let lost = TopologyChange::RemoveDeadDatacenter { datacenter: name("eu") };
    let after = complete(&commit(&view, &lost).unwrap());
    assert_eq!(owner_counts(&after, bucket(0)), [[3]; 8]);
}

#[test]
fn bucket_keeps_the_surviving_datacenter_that_it_was_entering_or_leaving() {
    let pin = |names: &[&str]| {
        let datacenters = Some(names.iter().map(|it| name(it)).collect());
        let buckets = vec![("accounts".into(), bucket(0))];
        TopologyChange::Replication(Alteration { buckets, n: None, datacenters })
    };
    let everywhere = cluster(&[3, 3], "3");
    let leaving = commit(&everywhere, &pin(&["eu"])).unwrap();
    let entering = commit(&complete(&leaving), &pin(&[])).unwrap();
    for scheduled in [leaving, entering] {
        let mixed = begin(&finish(&begin(&scheduled, 1)), 1);
        let lost = TopologyChange::RemoveDeadDatacenter { datacenter: name("eu") };
        let after = complete(&commit(&mixed, &lost).unwrap());
        assert_eq!(owner_counts(&after, bucket(0)), [[3]; 8]);
        assert_eq!(after.alteration_progress(), None);
    }
}

#[test]
fn number_of_altered_buckets_is_limited() {
    let lower = |numbers: std::ops::Range<usize>, n| {
        let buckets = numbers.map(|number| (format!("b{number}"), bucket(number))).collect();
        TopologyChange::Replication(Alteration { buckets, n: Some(n), datacenters: None })
    };
    let max = ALTERED_BUCKETS_MAX;
    let full = complete(&commit(&cluster(&[3], "3"), &lower(0..max, 2)).unwrap());
    assert!(refusal(&full, &lower(max..max + 1, 2)).contains("at most 4096"));
    assert!(commit(&full, &lower(0..1, 1)).is_ok(), "a listed bucket can be altered again");
}

#[test]
fn command_separates_a_name_that_resembles_an_option() {
    let buckets = vec![("a b".into(), bucket(0)), ("-r".into(), bucket(1))];
    let alteration = Alteration { buckets, n: Some(3), datacenters: None };
    assert_eq!(alteration.command(), "atoll bucket alter --n 3 -- 'a b' -r");
}
