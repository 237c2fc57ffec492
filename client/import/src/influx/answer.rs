//! Reads the rows of InfluxDB's chunked MessagePack answer to a query. It is a pull parser, with an
//! explicit stack of the open containers.
//!
//! An answer is a sequence of documents of the form
//! `{results: [{series: [{name, tags, values: [[..]]}], partial}]}`. A document or a result may
//! have an `error` instead.
//!
//! Invariants: only one row is in memory. An answer ends without an error only if its last result
//! says that no other follows, because a server that shuts down can end the HTTP body cleanly in
//! the middle of a statement.

use bytes::Bytes;
use futures_util::stream::BoxStream;

use super::msgpack::{MsgpackToken, MsgpackTokenStream, broken_off};
use crate::error::Error;

/// Maximum number of cells in a row, and of tags in a series.
const MAX_WIDTH: u32 = 1 << 16;

/// A row, with its series.
#[derive(Debug, Default)]
pub(crate) struct AnswerRow {
    pub(crate) name: Bytes,
    /// The tags that the series has. InfluxDB also lists those that it lacks, with empty values.
    pub(crate) tags: Vec<(Bytes, Bytes)>,
    /// Whether the name and the tags may differ from those of the row before.
    pub(crate) begins_series: bool,
    pub(crate) cells: Vec<MsgpackToken>,
}

/// A container in a document.
#[derive(Clone, Copy)]
enum AnswerContainer {
    Document,
    Results,
    Result,
    SeriesList,
    Series,
    Rows,
}

/// The answer to one statement.
pub(crate) struct InfluxAnswer {
    tokens: MsgpackTokenStream,
    /// The containers around the next token, each with the number of its remaining entries.
    open: Vec<(AnswerContainer, u32)>,
    /// Whether the latest result is the last one.
    is_complete: bool,
    row: AnswerRow,
}

impl InfluxAnswer {
    pub(crate) fn new(pieces: BoxStream<'static, Result<Bytes, Error>>) -> Self {
        let tokens = MsgpackTokenStream::new(pieces);
        Self { tokens, open: Vec::new(), is_complete: false, row: AnswerRow::default() }
    }

    /// The next row. It must not be called again after the end or an error.
    pub(crate) async fn next(&mut self) -> Result<Option<&AnswerRow>, Error> {
        self.row.begins_series = false;
        loop {
            let Some((level, left)) = self.open.pop() else {
                if self.tokens.is_at_end().await? {
                    return if self.is_complete { Ok(None) } else { Err(broken_off()) };
                }
                self.open.push((AnswerContainer::Document, self.tokens.map().await?));
                continue;
            };

            // A container without remaining entries stays off the stack.
            let Some(left) = left.checked_sub(1) else { continue };
            self.open.push((level, left));
            match level {
                AnswerContainer::Results => {
                    self.is_complete = true;
                    self.open.push((AnswerContainer::Result, self.tokens.map().await?));
                }
                AnswerContainer::SeriesList => {
                    self.row = AnswerRow { begins_series: true, ..AnswerRow::default() };
                    self.open.push((AnswerContainer::Series, self.tokens.map().await?));
                }
                AnswerContainer::Rows => {
                    self.read_cells().await?;
                    return Ok(Some(&self.row));
                }
                AnswerContainer::Document | AnswerContainer::Result | AnswerContainer::Series => {
                    self.read_entry(level).await?
                }
            }
        }
    }

    /// Reads a key of a map, and reads or opens its value.
    async fn read_entry(&mut self, level: AnswerContainer) -> Result<(), Error> {
        let Self { tokens, open, is_complete, row } = self;
        let key = tokens.text().await?;
        match (level, &key[..]) {
            (_, b"error") => {
                let error = tokens.text().await?;
                return Err(Error::Statement(String::from_utf8_lossy(&error).into_owned()));
            }
            (AnswerContainer::Document, b"results") => {
                open.push((AnswerContainer::Results, tokens.array().await?))
            }
            (AnswerContainer::Result, b"series") => {
                open.push((AnswerContainer::SeriesList, tokens.array().await?))
            }
            (AnswerContainer::Result, b"partial") => {
                *is_complete = tokens.next().await? == MsgpackToken::Boolean(false);
            }
            (AnswerContainer::Series, b"name") => row.name = tokens.text().await?,
            (AnswerContainer::Series, b"tags") => {
                for _ in 0..bounded(tokens.map().await?)? {
                    row.tags.push((tokens.text().await?, tokens.text().await?));
                }
                row.tags.retain(|(_, value)| !value.is_empty());
            }
            (AnswerContainer::Series, b"values") => {
                open.push((AnswerContainer::Rows, tokens.array().await?))
            }
            _ => tokens.skip().await?,
        }
        Ok(())
    }

    async fn read_cells(&mut self) -> Result<(), Error> {
        self.row.cells.clear();
        for later in (0..bounded(self.tokens.array().await?)?).rev() {
            match self.tokens.next().await? {
                // The URLs of a subscription become further cells.
                MsgpackToken::Array(texts)
                    if later == 0
                        && matches!(self.row.cells.first(), Some(MsgpackToken::Text(_))) =>
                {
                    for _ in 0..bounded(texts)? {
                        self.row.cells.push(MsgpackToken::Text(self.tokens.text().await?));
                    }
                }
                MsgpackToken::Array(_) | MsgpackToken::Map(_) => return Err(Error::malformed()),
                cell => self.row.cells.push(cell),
            }
        }
        Ok(())
    }
}

fn bounded(width: u32) -> Result<u32, Error> {
    if width <= MAX_WIDTH { Ok(width) } else { Err(Error::malformed()) }
}

impl AnswerRow {
    /// The time of a row of `SELECT`, and its other cells.
    pub(crate) fn split_time(&self) -> Result<(i64, &[MsgpackToken]), Error> {
        let [MsgpackToken::Integer(time), cells @ ..] = &self.cells[..] else {
            return Err(Error::malformed());
        };
        Ok((i64::try_from(*time).map_err(|_| Error::malformed())?, cells))
    }

    /// The cell in a column of strings.
    pub(crate) fn bytes(&self, column: usize) -> Result<Bytes, Error> {
        let Some(MsgpackToken::Text(text)) = self.cells.get(column) else {
            return Err(Error::malformed());
        };
        Ok(text.clone())
    }

    /// The cell in a column that has only UTF-8.
    pub(crate) fn text(&self, column: usize) -> Result<String, Error> {
        String::from_utf8(self.bytes(column)?.into()).map_err(|_| Error::malformed())
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt, StreamExt, stream};

    use super::*;

    const FIRST: &[u8] = b"\x81\xa7results\x91\x83\xacstatement_id\x00\xa6series\x91\x85\
        \xa4name\xa1m\xa4tags\x82\xa1a\xa1x\xa1b\xa0\xa7columns\x92\xa4time\xa1f\xa6values\x92\
        \x92\xd3\x80\0\0\0\0\0\0\x02\xcf\xff\xff\xff\xff\xff\xff\xff\xff\
        \x92\x01\xa2\xff\0\xa7partial\xc3\xa7partial\xc3";
    const LAST: &[u8] = b"\x81\xa7results\x91\x81\xa6series\x91\x82\xa4name\xa1m\xa6values\x91\
        \x93\xff\xcb\x80\0\0\0\0\0\0\0\xc0";

    /// Reads an answer that arrives in pieces of this size.
    fn rows(answer: &[u8], size: usize) -> Result<Vec<String>, Error> {
        let pieces: Vec<_> =
            answer.chunks(size).map(|chunk| Ok(Bytes::copy_from_slice(chunk))).collect();
        let mut answer = InfluxAnswer::new(stream::iter(pieces).boxed());
        let mut rows = Vec::new();
        while let Some(row) = answer.next().now_or_never().unwrap()? {
            rows.push(format!("{} {:?} {:?}", row.begins_series, row.tags, row.cells));
        }
        Ok(rows)
    }

    #[test]
    fn values_are_exact_however_the_answer_is_divided() {
        let expected = [
            r#"true [(b"a", b"x")] [Integer(-9223372036854775806), Integer(18446744073709551615)]"#,
            r#"false [(b"a", b"x")] [Integer(1), Text(b"\xff\0")]"#,
            "true [] [Integer(-1), Float(-0.0), Nil]",
        ];
        for size in [1, 2, 7, 1000] {
            assert_eq!(rows(&[FIRST, LAST].concat(), size).unwrap(), expected);
        }
    }

    #[test]
    fn an_answer_that_is_cut_anywhere_is_an_error() {
        let whole = [FIRST, LAST].concat();
        for length in 0..whole.len() {
            assert!(matches!(rows(&whole[..length], 16), Err(Error::Connection(_))), "{length}");
        }
    }

    #[test]
    fn an_error_after_some_rows_is_reported() {
        let error = &b"\x81\xa7results\x91\x81\xa5error\xa6killed"[..];
        let ended = rows(&[FIRST, error].concat(), 16);
        assert!(matches!(ended, Err(Error::Statement(text)) if text == "killed"));
        assert!(matches!(rows(b"<html>", 16), Err(Error::Unexpected(_))));
    }
}
