//! Converts rows into an application's types.
//!
//! Invariant: a struct that derives both `ToPoint` and `FromRow` reads back the tags, fields and
//! time that it has written.

use super::row::Row;
use crate::error::RowError;

/// A type that [`Client::query_as`](crate::Client::query_as) can read rows as. It is usually
/// derived, with the same attributes as [`ToPoint`](trait@crate::ToPoint):
///
/// ```no_run
/// use std::{net::IpAddr, time::{Duration, SystemTime}};
///
/// use quorate_client::{FromRow, Query};
///
/// #[derive(FromRow)]
/// #[point(measurement = "http")]  // the default is the struct's name: `http_request`
/// struct HttpRequest {
///     #[point(tag)]
///     method: String,             // a tag can have any type that implements `FromStr`
///     #[point(tag, rename = "route")]
///     path: Option<String>,       // `None` if the series lacks the tag
///     status: u16,                // a member without an attribute is a field
///     took: Duration,
///     peer: Option<IpAddr>,       // `None` if the row lacks the field
///     #[point(skip)]
///     body: Vec<u8>,              // gets `Default::default()`
///     #[point(time)]
///     begun: SystemTime,
/// }
///
/// # async fn example(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
/// let query = Query::builder("metrics").tag("method", "GET").build()?;
/// let mut requests = client.query_as::<HttpRequest>(query).await?;
/// while let Some(request) = requests.next().await {
///     println!("{:?}", request?.took);
/// }
/// # Ok(())
/// # }
/// ```
///
/// A field can have any type that implements [`FromValue`](super::FromValue). The time can be a
/// `SystemTime`, any type that converts from it, nanoseconds since the Unix epoch as `i64` or
/// `u64`, or a `Duration` since that epoch. Tags and fields that the struct does not name are
/// ignored; select fields in the query to avoid reading them.
///
/// The struct must own its data:
///
/// ```compile_fail
/// #[derive(quorate_client::FromRow)]
/// struct Cpu<'a> {
///     #[point(tag)]
///     host: &'a str, // use `String`
/// }
/// ```
#[diagnostic::on_unimplemented(
    message = "rows cannot be read as `{Self}`",
    note = "add `#[derive(FromRow)]` to the struct, or read `quorate_client::read::Row`"
)]
pub trait FromRow: Sized {
    /// The measurement to read if the query names none. `None` reads all measurements.
    const MEASUREMENT: Option<&'static str> = None;

    /// Converts one row.
    ///
    /// # Errors
    /// If the row lacks a required tag or field, or a value does not fit its type.
    fn from_row(row: &Row) -> Result<Self, RowError>;
}

impl FromRow for Row {
    fn from_row(row: &Row) -> Result<Self, RowError> {
        Ok(row.clone())
    }
}

#[cfg(test)]
#[cfg(feature = "derive")]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;
    use quorate_protocol::{
        id::{FieldId, Version},
        rows::{Column, Rows},
    };

    use super::*;
    use crate::{error::RowErrorKind, read::ValueRef};

    fn row(key: &'static [u8], time: i64, fields: &[(&'static str, ValueRef<'_>)]) -> Row {
        let columns = (1..).zip(fields).map(|(id, (name, value))| {
            let mut column = Column::new(FieldId(id), Bytes::from(*name), value.field_type());
            column.present.push(true);
            assert!(column.values.push(value.to_value()));
            column
        });
        let rows =
            Rows { times: vec![time], versions: vec![Version(1)], columns: columns.collect() };
        Row::split(Bytes::from_static(key), rows).next().unwrap()
    }

    #[derive(Debug, PartialEq, crate::FromRow)]
    struct Door {
        #[point(tag)]
        house: String,
        #[point(tag)]
        floor: Option<u8>,
        #[point(rename = "n")]
        row: u8,
        r#type: Option<String>,
        #[point(skip)]
        cache: Vec<u8>,
        #[point(time)]
        at: Duration,
    }

    const ONE: (&str, ValueRef<'_>) = ("n", ValueRef::Integer(1));

    #[test]
    fn a_row_fills_the_struct_and_other_tags_and_fields_are_ignored() {
        let fields =
            [ONE, ("type", ValueRef::String(b"front")), ("other", ValueRef::Boolean(true))];
        let door = Door::from_row(&row(br"door,floor=2,house=a\ b,x=y", 7, &fields)).unwrap();
        let house = "a b".to_owned();
        let at = Duration::from_nanos(7);
        let r#type = Some("front".to_owned());
        assert_eq!(door, Door { house, floor: Some(2), row: 1, r#type, cache: Vec::new(), at });
        let door = Door::from_row(&row(b"door,house=a", 7, &[ONE])).unwrap();
        assert_eq!((door.floor, door.r#type, Door::MEASUREMENT), (None, None, Some("door")));
    }

    #[test]
    fn a_row_that_does_not_fit_is_refused_with_the_reason() {
        use RowErrorKind::{InvalidField, InvalidTag, InvalidTime, MissingField, MissingTag};
        let key = b"door,house=a";
        let text = ValueRef::String(&[b'x'; 999]);
        for (row, kind, reason) in [
            (row(b"door", 7, &[ONE]), MissingTag, r#"no tag "house"; help: read it as an Option"#),
            (row(b"door", 7, &[ONE, ("house", text)]), MissingTag, "it is a field"),
            (
                row(b"door,floor=top,house=a", 7, &[ONE]),
                InvalidTag,
                r#""top", which cannot be parsed as u8"#,
            ),
            (row(b"door,house=\xff", 7, &[ONE]), InvalidTag, "is not UTF-8"),
            (row(key, 7, &[("m", text)]), MissingField, r#"no field "n", and the row has ["m"]"#),
            (row(b"door,house=a,n=1", 7, &[("m", text)]), MissingField, "it is a tag"),
            (
                row(key, 7, &[("n", ValueRef::Integer(256))]),
                InvalidField,
                "256, but the type expects an integer that fits u8",
            ),
            (row(key, 7, &[("n", text)]), InvalidField, r#"xx"..., but the type expects"#),
            (row(key, -1, &[ONE]), InvalidTime, "before 1970"),
        ] {
            let error = Door::from_row(&row).unwrap_err();
            assert!(error.kind == kind && format!("{error:#}").contains(reason), "{error:#}");
        }
    }
}
