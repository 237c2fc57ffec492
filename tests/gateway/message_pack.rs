//! Answers in MessagePack, which the Python package and influxdb-java ask for.
//!
//! Invariant: the expected bytes are InfluxDB's. `tests/e2e/clients/influx_message_pack.py`
//! compares with a running one.

use quorate_gateway::{GatewayConfig, Limits};
use quorate_tests::harness::limit::simulated;

use super::{
    distance::{gateway, one_node},
    http::{Request, ask},
    queries::{load, long, query},
};

const MESSAGE_PACK: &str = "application/x-msgpack";

fn packed(text: &str, more: &str) -> Request {
    query("GET", text, more).header("Accept", MESSAGE_PACK)
}

fn from_python(text: &str, more: &str) -> Request {
    packed(text, more).header("User-Agent", "python-requests/2.32")
}

#[test]
fn floats_times_and_errors_are_packed_as_influxdb_packs_them() {
    simulated(async {
        let (cluster, client) = one_node(6501).await;
        let gateway = gateway(&client, GatewayConfig::default()).await;
        let addr = gateway.addr();
        load(addr).await;

        let start = b"\x81\xa7results\x91\x82\xacstatement_id\0\xa6series";
        let values = b"\xa4name\xa1m\xa7columns\x92\xa4time\xa1v\xa6values";
        let cases: [(Request, u16, &[&[u8]]); 7] = [
            (
                packed("SELECT v FROM m; SELECT v FROM no.m", "&chunked=true&chunk_size=2&epoch=s"),
                200,
                &[
                    b"\x81\xa7results\x91\x83\xacstatement_id\0\xa6series\x91\x84",
                    values,
                    b"\x92\x92\0\xcb\x3f\xf0\0\0\0\0\0\0\x92\x01\xcb\x40\x04\0\0\0\0\0\0",
                    b"\xa7partial\xc3\xa7partial\xc3",
                    start,
                    b"\x91\x83",
                    values,
                    b"\x91\x92\x02\xcb\x40\x08\0\0\0\0\0\0",
                    b"\x81\xa7results\x91\x81\xa5error\xberetention policy not found: no",
                ],
            ),
            (
                packed("SELECT v FROM m WHERE h = 'b'", ""),
                200,
                &[
                    start,
                    b"\x91\x83\xa4name\xa1m\xa7columns\x92\xa4time\xa1v\xa6values\x91",
                    b"\x92\xc7\x0c\x05\0\0\0\0\0\0\0\x02\0\0\0\0\xcb\x40\x08\0\0\0\0\0\0",
                ],
            ),
            (
                packed("SELECT count(v) FROM m WHERE time >= 1s GROUP BY h", "&epoch=ms"),
                200,
                &[
                    start,
                    b"\x92\x84\xa4name\xa1m\xa4tags\x81\xa1h\xa1a\xa7columns\x92\xa4time\xa5count",
                    b"\xa6values\x91\x92\xd1\x03\xe8\x01",
                    b"\x84\xa4name\xa1m\xa4tags\x81\xa1h\xa1b\xa7columns\x92\xa4time\xa5count",
                    b"\xa6values\x91\x92\xd1\x03\xe8\x01",
                ],
            ),
            (packed("SELECT v FROM nothing", ""), 200, &[start, b"\x90"]),
            (
                packed("SELECT v FROM m; SHOW DATABASES", "&rp=no"),
                200,
                &[
                    b"\x81\xa7results\x92\x81\xa5error\xberetention policy not found: no",
                    b"\x81\xa5error\xacnot executed",
                ],
            ),
            (packed("", ""), 400, &[b"\x81\xa5error\xbemissing required parameter \"q\""]),
            (
                Request::new("POST /write?db=no").header("Accept", MESSAGE_PACK).body("m v=1"),
                404,
                &[b"\x81\xa5error\xb8database not found: \"no\""],
            ),
        ];

        for (request, status, bytes) in cases {
            let answer = ask(addr, &request).await.unwrap();
            assert_eq!(
                (answer.status, answer.header("content-type")),
                (status, Some(MESSAGE_PACK))
            );
            let [got, wanted] =
                [answer.body, bytes.concat()].map(|bytes| bytes.escape_ascii().to_string());
            assert_eq!(got, wanted);
        }

        // The package can read chunks only as JSON.
        let answer =
            ask(addr, &from_python("SELECT v FROM m", "&chunked=true&epoch=s")).await.unwrap();
        assert_eq!(answer.header("content-type"), Some("application/json"));
        assert!(answer.text().contains("[[0,1.0],[1,2.5],[2,3.0]]"), "{}", answer.text());
        cluster.finish().await;
    });
}

#[test]
fn a_large_answer_is_complete_in_either_format() {
    simulated(async {
        let (cluster, client) = one_node(6502).await;
        let query = Limits { memory_bytes: 16 << 20, max_rows: 300_000, ..Limits::default() };
        let gateway = gateway(&client, GatewayConfig { query, ..GatewayConfig::default() }).await;
        let addr = gateway.addr();
        load(addr).await;

        // This one has several chunks and many pieces.
        let answer = ask(addr, &packed(&long(12_000), "")).await.unwrap();
        assert_eq!(answer.header("content-type"), Some(MESSAGE_PACK));
        let head = b"\xa6values\xdc\x2e\xe0";
        let at = answer.body.windows(head.len()).position(|bytes| bytes == head).unwrap();
        assert_eq!(answer.body.len() - at - head.len(), 12_000 * (1 + 15 + 3 + 1_000));

        // This one is too large to hold, and a later statement still fails in the open.
        let windows = |count: u32| {
            format!(
                "SELECT max(v) FROM m WHERE time >= 0 AND time < {count}s GROUP BY time(1s) fill(previous)"
            )
        };
        let both = format!("{}; {}", windows(280_000), windows(300_001));
        let answer = ask(addr, &from_python(&both, "&epoch=s")).await.unwrap();
        assert_eq!(answer.header("content-type"), Some("application/json"));
        let results = &answer.json()["results"];
        let rows = results[0]["series"][0]["values"].as_array().unwrap();
        assert!(rows.len() == 280_000 && rows.iter().all(|row| row[1].is_f64()));
        assert!(results[1]["error"].as_str().unwrap().contains("query.max_rows"));

        // Other clients would take JSON for an answer without rows.
        let many = [&windows(280_000)[..]; 5].join(";");
        let answer = ask(addr, &packed(&many, "")).await.unwrap();
        assert_eq!((answer.status, answer.header("content-type")), (400, Some(MESSAGE_PACK)));
        assert!(answer.text().contains("chunked=true"), "{}", answer.text());
        // No chunk is held whole, however large the client allows it to be.
        let answer = ask(addr, &packed(&long(1_000), "&chunked=true")).await.unwrap();
        assert_eq!(answer.body.windows(7).filter(|bytes| bytes == b"results").count(), 4);

        // A statement that fails after some rows has only its error.
        let few = Limits { max_rows: 3, ..Limits::default() };
        let few = super::distance::gateway(
            &client,
            GatewayConfig { query: few, ..GatewayConfig::default() },
        )
        .await;
        let two = "SELECT count(v) FROM m WHERE time >= 0 AND time < 4s GROUP BY time(2s), h";
        let answer = ask(few.addr(), &packed(two, "")).await.unwrap();
        assert!(answer.body.starts_with(b"\x81\xa7results\x91\x81\xa5error"), "{}", answer.text());
        assert!(answer.text().contains("query.max_rows") && !answer.text().contains("columns"));
        cluster.finish().await;
    });
}
