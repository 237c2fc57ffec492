//! Parses Graphite's plaintext protocol. Each line has a name, a number, and optionally a time in
//! seconds.
//!
//! Invariant: a line that InfluxDB stores becomes the same point here, given the same settings. A
//! bad line affects no other line.

use quorate_client::Point;

use self::templates::GraphiteTemplates;
use super::{
    ParsedPointSink,
    connections::{LINE_BYTES, TOO_LONG},
    invalid_setting,
    losses::DroppedInput,
};
use crate::{config::GatewayConfig, error::GatewayError, store::quoted};

mod templates;

const NS_PER_SECOND: i64 = 1_000_000_000;

pub(super) struct GraphiteParser {
    templates: GraphiteTemplates,
    /// The tags of all points whose template does not set them.
    tags: templates::TemplateTags,
}

impl GraphiteParser {
    pub(super) fn new(config: &GatewayConfig) -> Result<Self, GatewayError> {
        let separator =
            Some(&config.graphite_separator[..]).filter(|separator| !separator.is_empty());
        let templates =
            GraphiteTemplates::new(&config.graphite_templates, separator.unwrap_or("."));
        let tags = templates::tags(config.graphite_tags.iter().map(String::as_str));
        Ok(Self {
            templates: templates.map_err(|why| invalid_setting("graphite_templates", why))?,
            tags: tags.map_err(|why| invalid_setting("graphite_tags", why))?,
        })
    }

    pub(super) fn parse(&self, text: &[u8], now: i64, sink: ParsedPointSink<'_>) {
        // Lines without a time are a nanosecond apart, so that none replaces another.
        for (line, now) in text.split(|byte| *byte == b'\n').zip(now..) {
            if line.len() > LINE_BYTES {
                sink(Err(DroppedInput::malformed(TOO_LONG)));
            } else if !line.trim_ascii().is_empty() {
                sink(self.point(line, now));
            }
        }
    }

    fn point(&self, line: &[u8], now: i64) -> Result<Point, DroppedInput> {
        let malformed = |why: &str| DroppedInput::malformed(format!("{why}: {}", quoted(line)));
        let mut words =
            str::from_utf8(line).map_err(|_| malformed("not UTF-8"))?.split_whitespace();
        let [Some(name), Some(value), seconds, None] = [(); 4].map(|()| words.next()) else {
            return Err(malformed("expected a name, a number and a time"));
        };

        let value: f64 = value.parse().map_err(|_| malformed("the value is not a number"))?;
        let time = seconds.map_or(Some(now), |seconds| time(seconds, now));
        let time = time.ok_or_else(|| malformed("the time is not in seconds since 1970"))?;

        let named = self.templates.apply(name);
        let common = self.tags.iter().filter(|(key, _)| !named.tags.contains_key(key.as_str()));
        let common = common.map(|(key, value)| (key.as_str(), value.as_str()));
        let tags = named.tags.iter().map(|(key, value)| (*key, &**value)).chain(common);

        let mut point = Point::builder(&*named.measurement);
        for (key, value) in tags.filter(|(_, value)| !value.is_empty()) {
            point = point.tag(key, value);
        }
        point
            .field(&*named.field, value)
            .at(time)
            .map_err(|error| DroppedInput::invalid(name, &[value], &error))
    }
}

/// A time in nanoseconds, rounded as in InfluxDB. For Graphite, -1 means the present.
fn time(seconds: &str, now: i64) -> Option<i64> {
    let seconds = seconds.parse::<f64>().ok().filter(|seconds| seconds.is_finite())?;
    if seconds == -1.0 {
        return Some(now);
    }
    let fraction = ((seconds - seconds.floor()) * 1e9) as i64;
    (seconds as i64).checked_mul(NS_PER_SECOND)?.checked_add(fraction)
}
