//! What becomes of Graphite's lines and collectd's packets, and which settings are refused.
//!
//! Invariant: the expected points are InfluxDB's. `tests/e2e/clients/collectd_daemon.py`
//! compares with a running one.

use quorate_gateway::{Gateway, GatewayConfig, fuzzing};
use quorate_protocol::point::Point;

pub const TYPES: &str = "# A comment.\nload\tshort:GAUGE:0:5000, long:GAUGE:0:5000\nbroken value\n\
                         mixed c:COUNTER:U:U d:DERIVE:U:U a:ABSOLUTE:0:U\n";

pub fn part(kind: u16, body: &[u8]) -> Vec<u8> {
    [&kind.to_be_bytes()[..], &(body.len() as u16 + 4).to_be_bytes(), body].concat()
}

/// The parts that name the host `h`, the plugin `p` and a type.
pub fn names(kind: &str) -> Vec<u8> {
    [part(0, b"h\0"), part(2, b"p\0"), part(4, format!("{kind}\0").as_bytes())].concat()
}

pub fn gauges(values: &[f64]) -> Vec<u8> {
    let numbers: Vec<_> = values.iter().flat_map(|value| value.to_le_bytes()).collect();
    part(6, &[vec![0, values.len() as u8], vec![1; values.len()], numbers].concat())
}

/// The points that a parser passes on, as lines, and the number of its losses.
fn parsed(parse: impl FnOnce(&mut dyn FnMut(Point)) -> usize) -> (String, usize) {
    let mut lines = Vec::new();
    let losses = parse(&mut |point| lines.push(String::from_utf8(point.to_line()).unwrap()));
    (lines.join("\n"), losses)
}

fn with_templates(templates: &[&str]) -> GatewayConfig {
    GatewayConfig {
        graphite: "127.0.0.1:0".parse().ok(),
        graphite_templates: templates.iter().map(|template| (*template).to_owned()).collect(),
        graphite_separator: "_".to_owned(),
        ..GatewayConfig::default()
    }
}

#[test]
fn a_name_gets_the_template_that_influxdb_chooses() {
    let mut config = with_templates(&[
        "s.* .host.measurement.field* dc=own",
        "s.db.disk ..measurement.device.device.field",
        "app .measurement*",
        "app.*.deep ..tier.measurement tier=t",
        "*.short ..measurement",
    ]);
    config.graphite_tags = vec!["dc=all".to_owned()];
    for (name, point) in [
        ("no.filter.fits", "no.filter.fits,dc=all value"),
        ("s.web.cpu.a.b", "cpu,dc=own,host=web a_b"),
        ("s..cpu", "cpu,dc=own value"),
        ("s.db.disk.sd.a.used.more", "disk,dc=all,device=sd_a used"),
        // The word `db` is taken before the wildcard, and leads to no template.
        ("s.db.cpu", "s.db.cpu,dc=all value"),
        ("app.x.flat", "x_flat,dc=all value"),
        ("app.x.deep.m", "m,dc=all,tier=t_deep value"),
        ("a,b.short", "a\\,b.short,dc=all value"),
    ] {
        let line = format!("{name} 1.5 2\n");
        let got = parsed(|each| fuzzing::graphite(&config, line.as_bytes(), 5, each).unwrap());
        assert_eq!(got, (format!("{point}=1.5 2000000000"), 0), "{name}");
    }
}

#[test]
fn a_bad_line_of_graphite_affects_no_other() {
    let long = format!("{} 1 1\n", "x".repeat(10_000));
    let bad = b"a\na b\na 1 2 3\na 1 x\na 1 1700000000000\na inf 1\n\xff 1 1\n\n";
    let text = [b"a 1\na 2 -1\n", &bad[..], long.as_bytes(), b" a\t-3e2 1.25 \r\n"].concat();
    let config = with_templates(&[]);
    let points = "a value=1 0\na value=2 1\na value=-300 1250000000";
    for step in [100, text.len()] {
        let got = parsed(|each| fuzzing::graphite(&config, &text, step, each).unwrap());
        assert_eq!(got, (points.to_owned(), 8));
    }
}

#[test]
fn the_values_of_collectd_are_split_or_joined() {
    let mixed =
        [&[0, 3, 0, 2, 3][..], &7_u64.to_be_bytes(), &(-8_i64).to_be_bytes(), &9_u64.to_be_bytes()];
    let packet = [
        names("load"),
        part(8, &((1_u64 << 30) + 1).to_be_bytes()),
        gauges(&[f64::NAN, 2.0]),
        gauges(&[1.0]),
        names("broken"),
        gauges(&[1.0]),
        names("mixed"),
        part(3, b"i\0"),
        part(5, b"t i\0"),
        part(6, &mixed.concat()),
        b"\0\x06\xff\xff".to_vec(),
    ]
    .concat();
    let tags = "host=h,instance=i,type=mixed,type_instance=t\\ i";
    let time = 1_000_000_001;
    let split = format!(
        "p_long,host=h,type=load value=2 {time}\np_c,{tags} value=7 {time}\n\
         p_d,{tags} value=-8 {time}\np_a,{tags} value=9 {time}"
    );
    assert_eq!(parsed(|each| fuzzing::collectd(TYPES, false, &packet, each)), (split, 4));
    let joined = format!("p,{tags} a=9,c=7,d=-8 {time}");
    assert_eq!(parsed(|each| fuzzing::collectd(TYPES, true, &packet, each)), (joined, 4));
}

#[test]
fn a_wrong_setting_is_named_before_the_gateway_starts() {
    let addr: quorate_gateway::ListenAddress = "127.0.0.1:0".parse().unwrap();
    let collectd = GatewayConfig {
        collectd: Some(addr.clone()),
        collectd_typesdb: "/dev/null".into(),
        ..GatewayConfig::default()
    };
    let udp = GatewayConfig {
        udp: Some(addr.clone()),
        udp_database: Some("d".into()),
        ..GatewayConfig::default()
    };

    for (config, why) in [
        (
            with_templates(&["host.field"]),
            "graphite_templates: \"host.field\": the pattern needs measurement",
        ),
        (with_templates(&["measurement*.field*"]), "not both"),
        (with_templates(&["a* measurement"]), "a word or *"),
        (with_templates(&["a measurement", "a .measurement"]), "the same filter"),
        (with_templates(&["measurement a="]), "key=value"),
        (with_templates(&["measurement.time"]), "the key time"),
        (GatewayConfig { graphite_database: "a/b".into(), ..with_templates(&[]) }, "the name"),
        (
            GatewayConfig { graphite_tags: vec!["a".into()], ..with_templates(&[]) },
            "graphite_tags: ",
        ),
        (
            GatewayConfig { collectd_parse_multivalue_plugin: "both".into(), ..collectd.clone() },
            "\"join\"",
        ),
        (collectd, "collectd_typesdb: /dev/null has no types"),
        (GatewayConfig { udp_precision: "days".into(), ..udp }, "udp_precision: "),
    ] {
        let error = Gateway::check(&addr, &config).unwrap_err().to_string();
        assert!(error.contains(why), "{error}");
    }
}
