//! InfluxDB's templates, which divide one of Graphite's dotted names into a measurement, tags and a
//! field.
//!
//! Invariant: a name gets the template that InfluxDB would choose, even where that choice is
//! surprising, because existing series depend on it. The filters form a trie that is walked part by
//! part without backtracking, and an exact word wins over `*`.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
};

use quorate_client::Point;

pub(super) type TemplateTags = BTreeMap<String, String>;

/// The meaning that a template gives to one part of a dotted name.
#[derive(Debug, PartialEq, Eq)]
enum NamePartRole {
    Skipped,
    Measurement,
    /// `measurement*` takes all remaining parts.
    RestAsMeasurement,
    Field,
    /// `field*` takes all remaining parts.
    RestAsField,
    Tag(String),
}

struct GraphiteTemplate {
    roles: Vec<NamePartRole>,
    tags: TemplateTags,
}

/// A node in the tree of filters, which has a level for each part of a name.
#[derive(Default)]
struct TemplateFilterNode {
    /// The index of the template for names that match no deeper filter.
    template: Option<usize>,
    next: BTreeMap<String, Self>,
}

pub(super) struct GraphiteTemplates {
    templates: Vec<GraphiteTemplate>,
    filters: TemplateFilterNode,
    /// The index of the template without a filter.
    default: Option<usize>,
    separator: String,
}

/// The result of applying a template to a name. A tag may have an empty value.
pub(super) struct AppliedTemplate<'t> {
    pub(super) measurement: Cow<'t, str>,
    pub(super) tags: BTreeMap<&'t str, Cow<'t, str>>,
    pub(super) field: Cow<'t, str>,
}

/// Reads tags of the form `key=value`.
pub(super) fn tags<'a>(pairs: impl Iterator<Item = &'a str>) -> Result<TemplateTags, String> {
    let tag = |pair: &str| match pair.split_once('=') {
        Some((key, value)) if !key.is_empty() && !value.is_empty() && !value.contains('=') => {
            check_tag(key, value).map(|()| (key.to_owned(), value.to_owned()))
        }
        _ => Err(format!("the tag {pair:?} must have the form key=value")),
    };
    pairs.map(tag).collect()
}

/// Refuses a tag with which no point could be stored.
fn check_tag(key: &str, value: &str) -> Result<(), String> {
    if key == "time" {
        return Err("no tag can have the key time".into());
    }
    let point = Point::builder("m").tag(key, value).field("v", 0.0).at(0);
    point.map(drop).map_err(|error| error.to_string())
}

impl GraphiteTemplate {
    /// Reads `[FILTER] PATTERN [TAGS]`, and returns the filter too.
    fn read(text: &str) -> Result<(Option<&str>, Self), String> {
        let (filter, pattern, pairs) = match text.split_whitespace().collect::<Vec<_>>()[..] {
            [pattern] => (None, pattern, None),
            [pattern, pairs] if pairs.contains('=') => (None, pattern, Some(pairs)),
            [filter, pattern] => (Some(filter), pattern, None),
            [filter, pattern, pairs] => (Some(filter), pattern, Some(pairs)),
            _ => return Err("expected a template of the form [filter] pattern [tags]".into()),
        };

        let is_wrong = |part: &str| part.is_empty() || (part.contains('*') && part != "*");
        if filter.is_some_and(|filter| filter.split('.').any(is_wrong)) {
            return Err("each part of a filter must be a word or *".into());
        }

        let roles: Vec<_> = pattern
            .split('.')
            .map(|part| match part {
                "" => NamePartRole::Skipped,
                "measurement" => NamePartRole::Measurement,
                "measurement*" => NamePartRole::RestAsMeasurement,
                "field" => NamePartRole::Field,
                "field*" => NamePartRole::RestAsField,
                key => NamePartRole::Tag(key.to_owned()),
            })
            .collect();

        let count = |role: NamePartRole| roles.iter().filter(|listed| **listed == role).count();
        if count(NamePartRole::Measurement) + count(NamePartRole::RestAsMeasurement) == 0 {
            return Err("the pattern needs measurement or measurement*".into());
        }
        if count(NamePartRole::RestAsMeasurement) > 0 && count(NamePartRole::RestAsField) > 0 {
            return Err("the pattern may have measurement* or field*, but not both".into());
        }
        if count(NamePartRole::Field) > 1 {
            return Err("the pattern may have field only once; field* takes several parts".into());
        }
        for role in &roles {
            if let NamePartRole::Tag(key) = role {
                check_tag(key, "v")?;
            }
        }

        let tags = tags(pairs.into_iter().flat_map(|pairs| pairs.split(',')))?;
        Ok((filter, Self { roles, tags }))
    }
}

impl GraphiteTemplates {
    pub(super) fn new(texts: &[String], separator: &str) -> Result<Self, String> {
        let mut templates = Vec::new();
        let mut filters = TemplateFilterNode::default();
        let mut default = None;
        let mut seen = BTreeSet::new();
        for (index, text) in texts.iter().enumerate() {
            let (filter, template) =
                GraphiteTemplate::read(text).map_err(|why| format!("{text:?}: {why}"))?;
            if !seen.insert(filter) {
                return Err(format!(
                    "{text:?}: an earlier template has the same filter; remove one"
                ));
            }
            templates.push(template);
            match filter {
                Some(filter) => filters.insert(filter, index),
                None => default = Some(index),
            }
        }
        Ok(Self { templates, filters, default, separator: separator.to_owned() })
    }

    pub(super) fn apply<'t>(&'t self, name: &'t str) -> AppliedTemplate<'t> {
        let mut applied = AppliedTemplate {
            measurement: name.into(),
            tags: BTreeMap::new(),
            field: "value".into(),
        };
        let Some(index) = self.filters.find(name).or(self.default) else { return applied };

        let template = &self.templates[index];
        applied.tags.extend(template.tags.iter().map(|(key, value)| (&key[..], value.into())));

        let parts: Vec<_> = name.split('.').collect();
        let mut measurement = Vec::new();
        let mut field = &parts[..0];
        for (at, (role, part)) in template.roles.iter().zip(&parts).enumerate() {
            match role {
                NamePartRole::Skipped => {}
                NamePartRole::Measurement => measurement.push(*part),
                NamePartRole::RestAsMeasurement => measurement.extend(&parts[at..]),
                NamePartRole::Field => field = &parts[at..=at],
                NamePartRole::RestAsField => field = &parts[at..],
                NamePartRole::Tag(key) => {
                    let join = |value: &mut Cow<'_, str>| {
                        value.to_mut().extend([&self.separator[..], part]);
                    };
                    applied.tags.entry(key).and_modify(join).or_insert(Cow::Borrowed(part));
                }
            }
            if matches!(role, NamePartRole::RestAsMeasurement | NamePartRole::RestAsField) {
                break;
            }
        }

        let joined = |parts: &[&str]| {
            let text = parts.join(&self.separator);
            (!text.is_empty()).then_some(Cow::Owned(text))
        };
        AppliedTemplate {
            measurement: joined(&measurement).unwrap_or(applied.measurement),
            tags: applied.tags,
            field: joined(field).unwrap_or(applied.field),
        }
    }
}

impl TemplateFilterNode {
    fn insert(&mut self, filter: &str, template: usize) {
        let mut node = self;
        for part in filter.split('.') {
            // A new `*` inherits the template that its parent has at this point, so the order of
            // templates can matter.
            let template = node.template.filter(|_| part == "*");
            let new = || Self { template, next: BTreeMap::new() };
            node = node.next.entry(part.to_owned()).or_insert_with(new);
        }
        node.template = Some(template);
    }

    fn find(&self, name: &str) -> Option<usize> {
        let mut node = self;
        for part in name.split('.') {
            let Some(next) = node.next.get(part).or_else(|| node.next.get("*")) else { break };
            node = next;
        }
        node.template
    }
}
