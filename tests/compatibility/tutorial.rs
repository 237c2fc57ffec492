//! A node does what `docs/spec/tutorial.md` tells the author of a client to expect.
//!
//! Invariant: the requests of the session come from that page.

use quorate_client::admin::PolicyOptions;
use quorate_protocol::{
    change::{Change, Outcome},
    frame::Frame,
    map::{MapChange, MapUpdate},
    message::Propose,
    schema::FieldType,
};
use quorate_test_support::spec::vector;
use quorate_tests::harness::{cluster::Cluster, limit::simulated, observe::TIME_LIMIT};
use tokio::time::Instant;

use super::session::{MAX_ANSWER, decode, write_and_read};

fn frame(name: &str) -> Frame {
    decode(&vector("session", &format!("session-{name}")).bytes)
}

#[test]
fn the_session_writes_and_reads_its_points() {
    simulated(async {
        let mut cluster = Cluster::simulated(1, 9_204).await;
        write_and_read(&mut cluster, frame).await;
        cluster.finish().await;
    });
}

#[test]
fn the_fields_of_a_second_policy_follow_the_whole_map() {
    simulated(async {
        let mut cluster = Cluster::simulated(1, 9_205).await;
        let node = write_and_read(&mut cluster, frame).await;
        let client = cluster.client().await;
        client.admin().create_policy("demo", "second", &PolicyOptions::default()).await.unwrap();
        let map = client.map();
        let second = map.policies().find(|policy| policy.name == "second").unwrap().id;

        // The second policy gets the fields of the session with another type.
        let asked = frame("fields-asked");
        let Ok(Change::RegisterPolicyFields { database, mut fields, .. }) =
            Change::decode(&asked.payload)
        else {
            panic!("another change");
        };
        for field in &mut fields {
            field.kind = FieldType::String;
        }
        let change = Change::RegisterPolicyFields { database, policy: second, fields };
        let request: Propose = asked.message().unwrap();
        let deadline = Instant::now() + TIME_LIMIT;
        let answer = node.exchange(&request, change.encode().unwrap(), deadline, MAX_ANSWER).await;
        let (proposed, payload) = answer.unwrap();
        assert_eq!(proposed.outcome, Outcome::Done);

        let (updates, rest) = postcard::take_from_bytes(&payload).unwrap();
        assert!(rest.is_empty());
        let (MapUpdate::Whole(_), MapUpdate::Delta(delta)) = updates else {
            panic!("other updates: {updates:?}");
        };
        let mut kinds = Vec::new();
        for change in delta.changes {
            match change {
                MapChange::Schema(schema) => assert!(schema.inventory.is_none()),
                MapChange::PolicyFields { policy, fields, .. } => {
                    kinds.extend(fields.iter().map(|field| (policy == second, field.kind)));
                }
                other => panic!("the tutorial does not describe {other:?}"),
            }
        }
        let first_policy = [(false, FieldType::Boolean), (false, FieldType::Float)];
        assert_eq!(kinds, [first_policy, [(true, FieldType::String); 2]].concat());
        cluster.finish().await;
    });
}
