//! Scripts leave `"`, `<`, `>` and `#` unencoded in a query string, as InfluxDB allows.

use quorate_gateway::{Gateway, GatewayConfig};
use quorate_tests::harness::{cluster::Cluster, limit::real, observe::create_database, ql::ql};

use super::http::{Connection, Request};

#[test]
fn statements_and_passwords_need_no_encoding_and_bodies_stay_as_they_are() {
    real(async {
        let mut cluster = Cluster::real(1).await;
        let client = cluster.client().await;
        create_database(&client, "metrics", 1).await;
        ql(&client, r#"CREATE USER me WITH PASSWORD 'a<b>"c#d' WITH ALL PRIVILEGES"#).await;
        let address = "127.0.0.1:0".parse().unwrap();
        let config = GatewayConfig { timeout_ms: 60_000, ..GatewayConfig::default() };
        let gateway = Gateway::start(client.clone(), address, config).await.unwrap();

        let login = r#"u=me&p=a<b>"c#d&db=metrics"#;
        let logged = "GET /query?q=<#> HTTP/1.1";
        let mut connection = Connection::open(gateway.addr()).await.unwrap();
        for time in 1..=3 {
            let write = Request::new(&format!("POST /write?{login}"));
            let write = write.body(format!("log line=\"{logged}\" {time}"));
            let answer = connection.ask(&write).await.unwrap();
            assert_eq!(answer.status, 204, "{}", answer.text());

            let statement = format!(r#"SELECT+"line"+FROM+log+WHERE+time>={time}+AND+time<9"#);
            let query = Request::new(&format!("GET /query?{login}&q={statement}&epoch=ns"));
            let answer = connection.ask(&query).await.unwrap().json();
            let rows = &answer["results"][0]["series"][0]["values"];
            assert_eq!(*rows, serde_json::json!([[time, logged]]), "{answer}");
        }
        cluster.finish().await;
    });
}
