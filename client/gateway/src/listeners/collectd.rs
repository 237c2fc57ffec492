//! Parses collectd's binary protocol. A packet is a sequence of parts, each with a kind and a
//! length. Most parts set a name or the time, which applies to the lists of values that follow.
//!
//! Invariants: a value that InfluxDB stores becomes the same point here, and always a float. A list
//! that cannot be stored affects no other list. A malformed part ends its packet, and the lists
//! before it are kept.

use quorate_client::Point;

use self::types::CollectdTypesDb;
use super::{
    ParsedPointSink, invalid_setting,
    losses::{DroppedInput, ListenerLossKind},
};
use crate::{config::GatewayConfig, error::GatewayError};

mod types;

/// The kinds of parts. All others are skipped: intervals, notifications, and signatures, which
/// precede plain parts.
const PART_HOST: u16 = 0;
const PART_TIME: u16 = 1;
const PART_PLUGIN: u16 = 2;
const PLUGIN_INSTANCE: u16 = 3;
const PART_TYPE: u16 = 4;
const TYPE_INSTANCE: u16 = 5;
const PART_VALUES: u16 = 6;
/// A time in units of 2^-30 seconds.
const FINE_TIME: u16 = 8;
const PART_ENCRYPTED: u16 = 0x210;

/// The longest name. collectd's own limit is 128 bytes. Each value of a packet gets a copy of the
/// names.
const MAX_NAME_BYTES: usize = 256;
const NS_PER_SECOND: u128 = 1_000_000_000;

pub(super) struct CollectdParser {
    types: CollectdTypesDb,
    /// Whether the values of a list are the fields of one point.
    joins_values: bool,
}

/// The names and the time that earlier parts have set for the next list of values.
#[derive(Default)]
struct ValueListHeader<'p> {
    host: &'p [u8],
    plugin: &'p [u8],
    plugin_instance: &'p [u8],
    kind: &'p [u8],
    type_instance: &'p [u8],
    time: i64,
}

impl CollectdParser {
    pub(super) fn new(config: &GatewayConfig) -> Result<Self, GatewayError> {
        let joins_values = match config.collectd_parse_multivalue_plugin.as_str() {
            "split" => false,
            "join" => true,
            other => {
                let why = format!("{other:?} is unknown; use \"split\" or \"join\"");
                return Err(invalid_setting("collectd_parse_multivalue_plugin", why));
            }
        };
        let types = CollectdTypesDb::load(&config.collectd_typesdb);
        Ok(Self {
            types: types.map_err(|why| invalid_setting("collectd_typesdb", why))?,
            joins_values,
        })
    }

    /// A parser that knows the types in a text.
    pub(super) fn with_types(text: &str, joins_values: bool) -> Self {
        let mut types = CollectdTypesDb::default();
        types.add(text);
        Self { types, joins_values }
    }

    pub(super) fn parse(&self, mut packet: &[u8], now: i64, sink: ParsedPointSink<'_>) {
        let mut header = ValueListHeader { time: now, ..ValueListHeader::default() };
        while !packet.is_empty() {
            let Some(rest) = self.read_part(packet, &mut header, sink) else {
                return sink(Err(DroppedInput::malformed(
                    "a packet is not in collectd's binary protocol",
                )));
            };
            packet = rest;
        }
    }

    /// Reads the first part, and returns what follows it. Returns `None` if the part is broken.
    fn read_part<'p>(
        &self,
        packet: &'p [u8],
        header: &mut ValueListHeader<'p>,
        sink: ParsedPointSink<'_>,
    ) -> Option<&'p [u8]> {
        let (kind, rest) = packet.split_first_chunk()?;
        let (length, rest) = rest.split_first_chunk()?;
        let length = usize::from(u16::from_be_bytes(*length)).checked_sub(4)?;
        let (body, rest) = rest.split_at_checked(length)?;

        let name = || body.strip_suffix(b"\0").filter(|name| name.len() <= MAX_NAME_BYTES);
        let number = || body.try_into().ok().map(|bytes| u128::from(u64::from_be_bytes(bytes)));
        match u16::from_be_bytes(*kind) {
            PART_HOST => header.host = name()?,
            PART_PLUGIN => header.plugin = name()?,
            PLUGIN_INSTANCE => header.plugin_instance = name()?,
            PART_TYPE => header.kind = name()?,
            TYPE_INSTANCE => header.type_instance = name()?,
            PART_TIME => header.time = (number()? * NS_PER_SECOND).try_into().ok()?,
            // Adding half of the divisor rounds to the nearest nanosecond.
            FINE_TIME => {
                header.time = ((number()? * NS_PER_SECOND + (1 << 29)) >> 30).try_into().ok()?
            }
            PART_VALUES => {
                let values = values(body)?;
                if let Err(dropped) = self.points(header, &values, sink) {
                    sink(Err(dropped));
                }
            }
            PART_ENCRYPTED => sink(Err(DroppedInput {
                loss: ListenerLossKind::Encrypted,
                why: "a packet is encrypted; set the sender's SecurityLevel to None or Sign".into(),
            })),
            _ => {}
        }
        Some(rest)
    }

    /// Turns a list of values into points: one for the whole list with `join`, and otherwise one
    /// for each value.
    fn points(
        &self,
        header: &ValueListHeader<'_>,
        values: &[f64],
        sink: ParsedPointSink<'_>,
    ) -> Result<(), DroppedInput> {
        let text =
            |name| str::from_utf8(name).map_err(|_| DroppedInput::malformed("a name is not UTF-8"));
        let plugin = text(header.plugin)?;
        let kind = text(header.kind)?;
        let tags = [
            ("host", text(header.host)?),
            ("instance", text(header.plugin_instance)?),
            ("type", kind),
            ("type_instance", text(header.type_instance)?),
        ];

        let names = self.types.names(kind).filter(|names| names.len() == values.len());
        let names = names.ok_or_else(|| DroppedInput {
            loss: ListenerLossKind::UnknownType,
            why: format!(
                "collectd_typesdb has no type {kind:?} with {} values; add the sender's types.db",
                values.len()
            ),
        })?;

        let mut add = |measurement: &str, names: &[&str], values: &[f64]| {
            let present = tags.iter().filter(|(_, value)| !value.is_empty());
            let point = present
                .fold(Point::builder(measurement), |point, (key, value)| point.tag(key, value));
            let fields = names.iter().zip(values);
            let point = fields.fold(point, |point, (name, value)| point.field(*name, *value));
            sink(
                point
                    .at(header.time)
                    .map_err(|error| DroppedInput::invalid(measurement, values, &error)),
            );
        };

        if self.joins_values {
            add(plugin, &names.iter().map(String::as_str).collect::<Vec<_>>(), values);
        } else {
            for (name, value) in names.iter().zip(values) {
                add(&format!("{plugin}_{name}"), &["value"], &[*value]);
            }
        }
        Ok(())
    }
}

/// Reads a list of values: their number, a byte with the kind of each, and eight bytes for each.
fn values(body: &[u8]) -> Option<Vec<f64>> {
    let (count, rest) = body.split_first_chunk()?;
    let (kinds, rest) = rest.split_at_checked(u16::from_be_bytes(*count).into())?;
    let (numbers, odd) = rest.as_chunks();
    if numbers.len() != kinds.len() || !odd.is_empty() {
        return None;
    }
    let value = |(kind, bytes): (&u8, &[u8; 8])| match kind {
        // These are COUNTER and ABSOLUTE, then GAUGE, and DERIVE.
        0 | 3 => Some(u64::from_be_bytes(*bytes) as f64),
        1 => Some(f64::from_le_bytes(*bytes)),
        2 => Some(i64::from_be_bytes(*bytes) as f64),
        _ => None,
    };
    kinds.iter().zip(numbers).map(value).collect()
}
