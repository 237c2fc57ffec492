//! What a client sees of the nodes' notices.

use std::time::Duration;

use quorate_certs::{Role, UnixTime};
use quorate_client::config::ClientConfig;
use quorate_protocol::{change::Change, grant::Access, message::ReportLoss};
use quorate_tests::harness::{
    cluster::Cluster, limit::simulated, observe::create_database, ql::notices,
};
use tokio::time::sleep;

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn only_a_client_that_may_read_all_databases_sees_the_texts() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 8801).await;
        let admin = cluster.client().await;
        create_database(&admin, "own", 3).await;
        for (client, database, access) in [
            ("one", Some("own"), Access::ALL),
            ("sender", None, Access::WRITE),
            ("dash", None, Access::READ),
        ] {
            let client = client.to_owned();
            let database = database.map(str::to_owned);
            admin
                .admin()
                .change_metadata(Change::Grant { client, database, access })
                .await
                .unwrap();
        }
        sleep(SECOND).await;
        let report = ReportLoss { source: 1, for_ms: 600_000, detail: "salaries".to_owned() };
        admin.admin().report_loss(&report, false, SECOND).await;
        assert_eq!(notices(&admin, "listener_loss").await.matches("salaries").count(), 3);

        let both = &[Role::Read, Role::Write][..];
        for (name, roles, texts) in [
            ("one", both, 0),
            ("sender", both, 0),
            ("dash", both, 3),
            ("free", both, 3),
            ("writer", &[Role::Write][..], 0),
        ] {
            let roles = roles.iter().copied().collect();
            let made = cluster.authority().issue_client_in_memory(name, roles, UnixTime::now());
            let client = cluster.client_as(made.unwrap(), ClientConfig::default()).await.unwrap();
            let seen = notices(&client, "listener_loss").await;
            let counts =
                ["salaries", "may read all databases"].map(|text| seen.matches(text).count());
            assert_eq!(counts, [texts, 3 - texts], "{name}: {seen}");
            client.close().await;
        }
        cluster.finish().await;
    });
}
