//! Which deletions the map keeps, and what a drop does to the fields.

use quorate_protocol::{
    deletion::{Deletion, DeletionRequest, MEASUREMENT_KEY, Predicate},
    id::{FieldId, Version},
    select::Condition,
};

use super::*;

const DB: DatabaseId = DatabaseId(1);

fn delete(nonce: u128, predicate: Predicate, drops: bool) -> Change {
    let request = DeletionRequest { nonce, database: DB, predicate, drops };
    Change::Delete { request, version: Version(nonce as u64) }
}

fn names(measurement: &'static str, field: Option<&'static str>) -> Predicate {
    let measurement = Some(measurement.into());
    let field = field.map(Bytes::from);
    Predicate { measurement, field, ..Predicate::default() }
}

fn host(name: impl AsRef<[u8]>) -> Predicate {
    Predicate { tags: Condition::tag("host", name), ..names("m", None) }
}

fn nonces(cluster: &Cluster) -> Vec<u128> {
    cluster.map.deletions_in(DB).map(|deletion| deletion.request.nonce).collect()
}

fn newest(cluster: &Cluster) -> &Deletion {
    cluster.map.deletions_in(DB).next_back().unwrap()
}

#[test]
fn a_dropped_name_gets_another_type_and_a_repeated_drop_spares_it() {
    let mut cluster = Cluster::new();
    let register = |kind| Change::RegisterFields {
        database: DB,
        fields: vec![field("m", "a", kind), field("m", "b", kind)],
    };
    cluster.apply(register(FieldType::String));
    assert_eq!(cluster.apply(delete(1, names("m", Some("a")), true)), Outcome::Done);
    cluster.apply(register(FieldType::Float));
    assert_eq!(cluster.apply(delete(1, names("m", Some("a")), true)), Outcome::Done);
    let fields = &cluster.map.databases[0].measurements[0].fields;
    let fields: Vec<_> = fields.iter().map(|field| (field.id.0, field.kind)).collect();
    assert_eq!(fields, [(3, FieldType::Float), (2, FieldType::String)]);

    cluster.apply(delete(2, names("m", None), true));
    assert_eq!(cluster.map.databases[0].measurements, []);
    assert_eq!(nonces(&cluster), [2]);
    assert_eq!(newest(&cluster).retired, [1, 2, 3].map(FieldId), "also of the record it replaces");
}

#[test]
fn a_record_replaces_only_those_that_it_includes() {
    let mut cluster = Cluster::new();
    cluster.apply(delete(1, host("a"), false));
    cluster.apply(delete(2, host("b"), false));
    cluster.apply(delete(9, host("c"), false));
    cluster.apply(delete(3, Predicate { to: 5, ..names("m", None) }, false));
    cluster.apply(delete(4, host("a"), false));
    assert_eq!(nonces(&cluster), [2, 9, 3, 4]);
    cluster.apply(delete(5, names("m", None), false));
    assert_eq!(nonces(&cluster), [9, 5], "a higher version is not included");
    cluster.apply(Change::DropDatabase { name: "db".to_owned() });
    assert_eq!(cluster.map.deletions, []);
    assert_eq!(cluster.refused(delete(6, host("a"), false)), Code::DatabaseNotFound);
}

#[test]
fn a_drop_of_several_measurements_replaces_their_records_and_spares_the_others() {
    let mut cluster = Cluster::new();
    let fields = ["m", "n", "o"].map(|name| field(name, "v", FieldType::Float)).into();
    cluster.apply(Change::RegisterFields { database: DB, fields });
    cluster.apply(delete(1, host("a"), false));
    cluster.apply(delete(2, names("o", Some("w")), false));
    let values = vec!["m".into(), "n".into(), "unknown".into()];
    let tags = Condition::TagIn { key: Bytes::from_static(MEASUREMENT_KEY), values };
    let drop = delete(3, Predicate { tags, ..Predicate::default() }, true);
    assert_eq!((drop.minor(), drop.required_minor()), (3, 4));
    assert_eq!(cluster.apply(drop), Outcome::Done);
    assert_eq!(nonces(&cluster), [2, 3]);
    assert_eq!(newest(&cluster).retired, [1, 2].map(FieldId));
    let left =
        cluster.map.databases[0].measurements.iter().map(|measurement| &measurement.name[..]);
    assert_eq!(left.collect::<Vec<_>>(), [b"o"]);
}

#[test]
fn a_record_stays_until_its_groups_are_gone_and_its_times_have_expired() {
    let mut cluster = Cluster::new();
    cluster.policy().duration = 10 * DAY;
    cluster.policy().group_duration = DAY;
    let day = |n: u64| (n * DAY) as i64;
    cluster.apply(groups(&[day(0), day(20)]));
    cluster.at_ns = 5 * DAY;
    cluster.apply(delete(1, Predicate { to: day(1), ..host("a") }, false));
    cluster.apply(delete(2, Predicate { to: day(3), ..host("b") }, false));
    cluster.apply(delete(3, host("c"), false));
    cluster.apply(delete(4, Predicate { to: day(1), ..host("d") }, false));
    cluster.apply(groups(&[day(40)]));
    for (today, kept) in [(10, &[1, 2, 3, 4][..]), (11, &[2, 3, 4]), (30, &[3, 4]), (31, &[4])] {
        cluster.at_ns = today * DAY;
        cluster.apply(Change::ExpireGroups { grace_ns: 0 });
        assert_eq!(nonces(&cluster), kept, "on day {today}");
    }
}

#[test]
fn at_the_limit_only_a_deletion_that_replaces_others_is_taken() {
    let mut cluster = Cluster::new();
    let large = |nonce: u8| delete(nonce.into(), host(vec![nonce; 1_000_000]), false);
    for nonce in 1..=16 {
        assert_eq!(cluster.apply(large(nonce)), Outcome::Done);
    }
    assert_eq!(cluster.refused(large(17)), Code::LimitExceeded);
    assert_eq!(cluster.apply(delete(18, names("m", None), false)), Outcome::Done);
    assert_eq!(cluster.apply(large(19)), Outcome::Done);
    assert_eq!(cluster.refused(delete(20, host(vec![1; 2 << 20]), false)), Code::TooLarge);
    assert_eq!(cluster.refused(delete(21, host("a"), true)), Code::Invalid);
    let elsewhere = Predicate { policy: Some(PolicyId(9)), ..host("a") };
    assert_eq!(cluster.refused(delete(22, elsewhere, false)), Code::PolicyNotFound);
}

#[test]
fn the_last_round_of_emptying_leaves_what_the_first_did() {
    let mut cluster = Cluster::new();
    let rounds = if std::env::var_os("QUORATE_SOAK").is_some() { 1_000_000 } else { 1_000 };
    let mut first = None;
    for nonce in 1..=rounds {
        let fields = ["a", "b", "c"].map(|name| field("m", name, FieldType::Float)).into();
        cluster.apply(Change::RegisterFields { database: DB, fields });
        let request =
            DeletionRequest { nonce, database: DB, predicate: names("m", None), drops: true };
        let emptying = Change::DeleteShared { request, version: Version(nonce as u64) };
        assert_eq!(cluster.apply(emptying), Outcome::Done);
        assert_eq!(nonces(&cluster), [nonce]);
        let weight = newest(&cluster).weight();
        assert_eq!(weight, *first.get_or_insert(weight));
    }
}

/// An old log has `Delete`, whose records list every id that they have retired.
#[test]
fn the_records_of_an_old_log_shrink_at_the_next_deletion() {
    let mut cluster = Cluster::new();
    let register = || {
        let fields = (0..20).map(|n| field("m", &format!("f{n}"), FieldType::Float)).collect();
        Change::RegisterFields { database: DB, fields }
    };
    for nonce in 1..=3 {
        cluster.apply(register());
        assert_eq!(cluster.apply(delete(nonce, names("m", None), true)), Outcome::Done);
    }
    assert_eq!(newest(&cluster).retired.len(), 60);

    cluster.apply(register());
    let request =
        DeletionRequest { nonce: 4, database: DB, predicate: names("m", None), drops: true };
    assert_eq!(cluster.apply(Change::DeleteShared { request, version: Version(4) }), Outcome::Done);
    assert_eq!(nonces(&cluster), [4]);
    assert_eq!(
        (newest(&cluster).retired.len(), newest(&cluster).retired_bound().is_some()),
        (2, true)
    );
}

/// The cluster has refused further records of `Delete`, and takes them by the later rules.
#[test]
fn records_that_have_filled_an_old_cluster_leave_room_for_more() {
    let mut cluster = Cluster::new();
    let request = |hour: i64| {
        let tags = Condition::Any(
            (0..8).map(|n| Condition::tag_matches("host", format!("^t{n}"))).collect(),
        );
        let predicate = Predicate { tags, from: hour, to: hour + 1, ..names("m", None) };
        DeletionRequest { nonce: hour.unsigned_abs().into(), database: DB, predicate, drops: false }
    };
    let version = Version(1);
    let is_refused = |hour: &i64| {
        cluster.apply(Change::Delete { request: request(*hour), version }) != Outcome::Done
    };
    let hour = (1..1_000).find(is_refused).unwrap();
    let old = Change::Delete { request: request(hour), version };
    assert_eq!(cluster.refused(old), Code::LimitExceeded);
    assert_eq!(
        cluster.apply(Change::DeleteShared { request: request(hour), version }),
        Outcome::Done
    );
}
