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

use super::msgpack::{Token, Tokens, broken_off};
use crate::error::Error;

/// Maximum number of cells in a row, and of tags in a series.
const MAX_WIDTH: u32 = 1 << 16;

/// A row, with its series.
#[derive(Debug, Default)]
pub(crate) struct Row {
    pub(crate) name: Bytes,
    /// The tags that the series has. InfluxDB also lists those that it lacks, with empty values.
    pub(crate) tags: Vec<(Bytes, Bytes)>,
    /// Whether the name and the tags may differ from those of the row before.
    pub(crate) begins_series: bool,
    pub(crate) cells: Vec<Token>,
}

/// A container in a document.
#[derive(Clone, Copy)]
enum Level {
    Document,
    Results,
    Result,
    SeriesList,
    Series,
    Rows,
}

/// The answer to one statement.
pub(crate) struct Answer {
    tokens: Tokens,
    /// The containers around the next token, each with the number of its remaining entries.
    open: Vec<(Level, u32)>,
    /// Whether the latest result is the last one.
    is_complete: bool,
    row: Row,
}

impl Answer {
    pub(crate) fn new(pieces: BoxStream<'static, Result<Bytes, Error>>) -> Self {
        let tokens = Tokens::new(pieces);
        Self { tokens, open: Vec::new(), is_complete: false, row: Row::default() }
    }

    /// The next row. It must not be called again after the end or an error.
    pub(crate) async fn next(&mut self) -> Result<Option<&Row>, Error> {
        self.row.begins_series = false;
        loop {
            let Some((level, left)) = self.open.pop() else {
                if self.tokens.is_at_end().await? {
                    return if self.is_complete { Ok(None) } else { Err(broken_off()) };
                }
                self.open.push((Level::Document, self.tokens.map().await?));
                continue;
            };

            // A container without remaining entries stays off the stack.
            let Some(left) = left.checked_sub(1) else { continue };
            self.open.push((level, left));
            match level {
                Level::Results => {
                    self.is_complete = true;
                    self.open.push((Level::Result, self.tokens.map().await?));
                }
                Level::SeriesList => {
                    self.row = Row { begins_series: true, ..Row::default() };
                    self.open.push((Level::Series, self.tokens.map().await?));
                }
                Level::Rows => {
                    self.read_cells().await?;
                    return Ok(Some(&self.row));
                }
                Level::Document | Level::Result | Level::Series => self.read_entry(level).await?,
            }
        }
    }

    /// Reads a key of a map, and reads or opens its value.
    async fn read_entry(&mut self, level: Level) -> Result<(), Error> {
        let Self { tokens, open, is_complete, row } = self;
        let key = tokens.text().await?;
        match (level, &key[..]) {
            (_, b"error") => {
                let error = tokens.text().await?;
                return Err(Error::Statement(String::from_utf8_lossy(&error).into_owned()));
            }
            (Level::Document, b"results") => open.push((Level::Results, tokens.array().await?)),
            (Level::Result, b"series") => open.push((Level::SeriesList, tokens.array().await?)),
            (Level::Result, b"partial") => {
                *is_complete = tokens.next().await? == Token::Boolean(false);
            }
            (Level::Series, b"name") => row.name = tokens.text().await?,
            (Level::Series, b"tags") => {
                for _ in 0..bounded(tokens.map().await?)? {
                    row.tags.push((tokens.text().await?, tokens.text().await?));
                }
                row.tags.retain(|(_, value)| !value.is_empty());
            }
            (Level::Series, b"values") => open.push((Level::Rows, tokens.array().await?)),
            _ => tokens.skip().await?,
        }
        Ok(())
    }

    async fn read_cells(&mut self) -> Result<(), Error> {
        self.row.cells.clear();
        for later in (0..bounded(self.tokens.array().await?)?).rev() {
            match self.tokens.next().await? {
                // The URLs of a subscription become further cells.
                Token::Array(texts)
                    if later == 0 && matches!(self.row.cells.first(), Some(Token::Text(_))) =>
                {
                    for _ in 0..bounded(texts)? {
                        self.row.cells.push(Token::Text(self.tokens.text().await?));
                    }
                }
                Token::Array(_) | Token::Map(_) => return Err(Error::malformed()),
                cell => self.row.cells.push(cell),
            }
        }
        Ok(())
    }
}

fn bounded(width: u32) -> Result<u32, Error> {
    if width <= MAX_WIDTH { Ok(width) } else { Err(Error::malformed()) }
}

impl Row {
    /// The time of a row of `SELECT`, and its other cells.
    pub(crate) fn timed(&self) -> Result<(i64, &[Token]), Error> {
        let [Token::Integer(time), cells @ ..] = &self.cells[..] else {
            return Err(Error::malformed());
        };
        Ok((i64::try_from(*time).map_err(|_| Error::malformed())?, cells))
    }

    /// The cell in a column of strings.
    pub(crate) fn bytes(&self, column: usize) -> Result<Bytes, Error> {
        let Some(Token::Text(text)) = self.cells.get(column) else {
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
        let mut answer = Answer::new(stream::iter(pieces).boxed());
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
