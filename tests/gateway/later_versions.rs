//! What InfluxDB has added to its HTTP interface in the versions 1.9 to 1.12.
//!
//! Invariant: each addition works, or is refused by its name.

use quorate_gateway::GatewayConfig;
use quorate_tests::harness::{limit::simulated, ql::try_ql};
use serde_json::json;

use super::{
    distance::{gateway, one_node},
    http::{Request, ask},
    logins::closed,
    queries::{load, query},
};

#[test]
fn time_format_gives_text_in_every_format_and_missing_paths_are_named() {
    simulated(async {
        let (cluster, client) = one_node(12_111).await;
        let gateway = gateway(&client, GatewayConfig::default()).await;
        let addr = gateway.addr();
        load(addr).await;

        let select = "SELECT last(v) FROM m tz('Asia/Tokyo')";
        let date = b"1970-01-01T09:00:02+09:00";
        for accept in ["application/json", "text/csv", "application/x-msgpack"] {
            for (more, has_date) in [
                ("&epoch=s&time_format=rfc3339", true),
                ("&chunked=true&time_format=rfc3339", true),
                ("&epoch=s&time_format=epoch", false),
            ] {
                let request = query("GET", select, more).header("Accept", accept);
                let answer = ask(addr, &request).await.unwrap();
                let found = answer.body.windows(date.len()).any(|bytes| bytes == date);
                assert_eq!((answer.status, found), (200, has_date), "{accept} {more}");
            }
        }
        let answer = ask(addr, &query("GET", select, "&time_format=iso")).await.unwrap();
        assert!(answer.status == 400 && answer.error().contains("rfc3339"), "{answer:?}");

        for line in ["GET /api/v2/buckets", "DELETE /api/v2/buckets/a/b", "POST /api/v2/delete"] {
            let answer = ask(addr, &Request::new(line)).await.unwrap();
            assert!(answer.status == 404 && answer.text().contains("is not supported"), "{line}");
        }
        for place in ["*", "*.autogen"] {
            let error = try_ql(&client, &format!("SHOW MEASUREMENTS ON {place}")).await;
            assert!(error.unwrap_err().contains("is not supported: write ON *.*"), "{place}");
        }
        cluster.finish().await;
    });
}

#[test]
#[ignore = "slow"]
fn measurements_of_all_databases_are_those_that_the_caller_may_read() {
    simulated(async {
        let setup = "CREATE DATABASE written; CREATE DATABASE hidden; \
                     CREATE USER app WITH PASSWORD 'pw'; GRANT READ ON metrics TO app; \
                     GRANT WRITE ON written TO app";
        let scene = closed(12_112, setup).await;
        let addr = scene.gateways[0].0.addr();
        for (place, name) in
            [("metrics", "a"), ("metrics&rp=long", "b"), ("written", "c"), ("hidden", "d")]
        {
            let write = Request::new(&format!("POST /write?db={place}&u=boss&p=pw"));
            assert_eq!(ask(addr, &write.body(format!("{name} v=1"))).await.unwrap().status, 204);
        }
        let show = async |place: &str, user: &str| {
            let text = format!("SHOW MEASUREMENTS ON {place}");
            ask(addr, &query("GET", &text, &format!("&u={user}&p=pw"))).await.unwrap()
        };

        let own = json!([{
            "name": "measurements",
            "columns": ["name", "database", "retention policy"],
            "values": [["a", "metrics", "default"], ["b", "metrics", "long"]],
        }]);
        for place in ["*.*", "metrics.*"] {
            assert_eq!(show(place, "app").await.json()["results"][0]["series"], own, "{place}");
        }
        for place in ["written.*", "hidden.autogen"] {
            assert_eq!(show(place, "app").await.status, 403, "{place}");
        }

        let all = show("*.*", "boss").await.json();
        assert_eq!(all["results"][0]["series"][0]["values"].as_array().unwrap().len(), 4, "{all}");
        scene.finish().await;
    });
}
