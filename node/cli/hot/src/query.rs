//! Prints the rows that `quorate query` and `quorate export` read. [`names`] serves
//! `quorate series`, and [`printer`] serves `quorate ql`.
//!
//! Invariant: rows are printed as they arrive, in their order.

pub mod aggregate;
pub mod csv;
pub mod format;
pub mod names;
pub mod printer;
mod series_table;
pub mod zone;

use futures_util::future::LocalBoxFuture;
use quorate_client::{
    Client, Query,
    read::{RowStream, WindowStream},
};

use self::{aggregate::Aggregate, format::Formatter};
use crate::{
    fail::Fail,
    fields::FieldNames,
    output::Output,
    piece::{self, Series},
};

/// A read that has begun.
pub enum Answer {
    Rows(RowStream),
    Windows(WindowStream, Aggregate),
}

/// Prints at most `limit` rows of an answer, and returns how many there were.
pub fn show(
    mut answer: Answer,
    mut names: FieldNames,
    mut formatter: Formatter,
    limit: Option<usize>,
    newest_first: bool,
) -> LocalBoxFuture<'static, Result<usize, Fail>> {
    Box::pin(async move {
        let most = limit.unwrap_or(usize::MAX);
        let mut left = most;
        let mut failure = None;

        while left > 0 {
            let piece = match &mut answer {
                Answer::Rows(rows) => piece::next(rows, &mut names).await,
                Answer::Windows(windows, agg) => aggregate::next(windows, *agg, &mut names).await,
            };
            // The rows that have come before a failure are still printed.
            let Ok(Some(mut piece)) = piece else {
                failure = piece.err();
                break;
            };

            if newest_first {
                piece.reverse();
            }
            show_some(&mut formatter, piece, &mut left)?;
        }

        let finished = formatter.finish();
        failure.map_or(finished, Err).map(|()| most - left)
    })
}

/// Shows at most `left` rows, and subtracts their number from `left`.
fn show_some(formatter: &mut Formatter, mut piece: Series, left: &mut usize) -> Result<(), Fail> {
    piece.truncate(*left);
    if piece.times.is_empty() {
        return Ok(());
    }
    *left -= piece.times.len();
    formatter.show(&piece)
}

/// Prints the rows of a query as canonical line protocol. Returns whether there were none.
pub fn print_lines(client: &Client, query: Query) -> LocalBoxFuture<'_, Result<bool, Fail>> {
    Box::pin(async move {
        let mut names = FieldNames::new(client, &query.database);
        let mut stream = client.query(query).await?;
        let mut out = Output::new();
        let mut lines = Vec::new();
        while let Some(series) = piece::next(&mut stream, &mut names).await? {
            lines.clear();
            series.write_lines(&mut lines);
            out.data(&lines)?;
        }
        out.flush()?;
        Ok(lines.is_empty())
    })
}
