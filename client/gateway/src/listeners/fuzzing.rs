//! The listeners' parsers, for tests and fuzz targets.
//!
//! Invariant: each function passes on the points that a listener would store, and returns the
//! number of losses that it would count.

use quorate_client::Point;

use super::{
    ListenerFormat, collectd::CollectdParser, connections::TcpLineSplitter,
    graphite::GraphiteParser,
};
use crate::config::GatewayConfig;

fn parse(format: &ListenerFormat, bytes: &[u8], each: &mut dyn FnMut(Point)) -> usize {
    let mut losses = 0;
    format.parse(bytes, 0, &mut |parsed| match parsed {
        Ok(point) => each(point),
        Err(_) => losses += 1,
    });
    losses
}

/// Reads Graphite's lines from a connection that brings `step` bytes at a time. Returns `None` if
/// the settings are wrong.
pub fn graphite(
    config: &GatewayConfig,
    text: &[u8],
    step: usize,
    each: &mut dyn FnMut(Point),
) -> Option<usize> {
    let format = ListenerFormat::Graphite(GraphiteParser::new(config).ok()?);
    let mut lines = TcpLineSplitter::default();
    let pieces = text.chunks(step.max(1)).map(|piece| lines.add(piece));
    Some(pieces.map(|(whole, is_long)| parse(&format, &whole, each) + usize::from(is_long)).sum())
}

/// Reads a packet of collectd, with the text of a `types.db`.
pub fn collectd(types: &str, joins: bool, packet: &[u8], each: &mut dyn FnMut(Point)) -> usize {
    parse(&ListenerFormat::Collectd(CollectdParser::with_types(types, joins)), packet, each)
}
