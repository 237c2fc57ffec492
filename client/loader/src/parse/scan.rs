//! Finds where the lines of line protocol and the rows of CSV end, without parsing them. A newline
//! within quotes ends neither, so each format has a small state machine that takes one byte at a
//! time.
//!
//! Invariant: a line of line protocol ends where the parser ends it, and a row of CSV where the
//! quotes of RFC 4180 allow it.

/// Where the scanner is within a text.
#[derive(Clone, Copy, Debug)]
pub(crate) enum LineEndScanner {
    Lines(LineProtocolScanner),
    Rows(CsvRowScanner),
}

impl Default for LineEndScanner {
    fn default() -> Self {
        Self::Lines(LineProtocolScanner::default())
    }
}

impl LineEndScanner {
    /// A scanner for CSV. `separator` is the delimiter, if it is known.
    pub(crate) const fn rows(separator: Option<u8>) -> Self {
        Self::Rows(CsvRowScanner { separator, position: CellPosition::Start, has_newline: false })
    }

    /// Takes the next byte, and returns true if it ends a line.
    #[inline]
    pub(crate) fn ends(&mut self, byte: u8) -> bool {
        match self {
            Self::Lines(line) => line.ends(byte),
            Self::Rows(row) => row.ends(byte),
        }
    }

    /// The next byte begins a line, whatever came before it.
    pub(crate) fn restart(&mut self) {
        match self {
            Self::Lines(line) => *line = LineProtocolScanner::default(),
            Self::Rows(row) => {
                row.position = CellPosition::Start;
                row.has_newline = false;
            }
        }
    }

    /// Whether text follows the closing quote of a cell that spans several lines. Then that quote
    /// belongs to a later row, and the opening quote was never closed.
    #[inline]
    pub(crate) const fn is_stray(&self) -> bool {
        matches!(self, Self::Rows(CsvRowScanner { position: CellPosition::Stray, .. }))
    }

    /// Whether the scanner is within quotes, where a newline does not end the line.
    pub(crate) const fn is_quoted(&self) -> bool {
        match self {
            Self::Lines(line) => line.quoted,
            Self::Rows(row) => matches!(row.position, CellPosition::Quoted),
        }
    }
}

/// The scanner for line protocol, with the same rules as the parser. Quotes count only in field
/// values: after the first space, and while there are more equals signs than commas.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LineProtocolScanner {
    /// Whether the previous byte was a backslash that escapes the next one.
    escaped: bool,
    quoted: bool,
    /// Whether the first space, which ends the series key, has been passed.
    fields: bool,
    equals: usize,
    commas: usize,
}

impl LineProtocolScanner {
    #[inline]
    fn ends(&mut self, byte: u8) -> bool {
        if std::mem::take(&mut self.escaped) {
            return false;
        }
        match byte {
            b'\\' => self.escaped = true,
            b' ' => self.fields = true,
            b'=' if self.fields && !self.quoted => self.equals += 1,
            b',' if self.fields && !self.quoted => self.commas += 1,
            b'"' if self.fields && self.equals > self.commas => self.quoted = !self.quoted,
            b'\n' if !self.quoted => {
                *self = Self::default();
                return true;
            }
            _ => {}
        }
        false
    }
}

/// The scanner for CSV. A quote opens quoted text only at the beginning of a cell.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CsvRowScanner {
    /// The delimiter. If it is none, commas, semicolons and tabs all separate cells.
    separator: Option<u8>,
    position: CellPosition,
    /// Whether the current cell contains a newline.
    has_newline: bool,
}

#[derive(Clone, Copy, Debug)]
enum CellPosition {
    /// At the beginning of a cell.
    Start,
    /// In a cell without quotes, or in text after the closing quote.
    Plain,
    Quoted,
    /// After a quote that ends the quoted text, unless another quote follows.
    Quote,
    /// In spaces after the closing quote.
    Closed,
    /// See [`LineEndScanner::is_stray`].
    Stray,
}

impl CsvRowScanner {
    fn ends(&mut self, byte: u8) -> bool {
        let separates = match self.separator {
            Some(separator) => byte == separator,
            None => matches!(byte, b',' | b';' | b'\t'),
        };

        self.position = match (self.position, byte) {
            (CellPosition::Quoted, b'"') => CellPosition::Quote,
            (CellPosition::Quoted, b'\n') => {
                self.has_newline = true;
                CellPosition::Quoted
            }
            (CellPosition::Start, b'"') => {
                self.has_newline = false;
                CellPosition::Quoted
            }
            (CellPosition::Quoted, _) | (CellPosition::Quote, b'"') => CellPosition::Quoted,
            (_, b'\n') => {
                self.position = CellPosition::Start;
                return true;
            }
            _ if separates => CellPosition::Start,
            (CellPosition::Start, b' ') => CellPosition::Start,
            (CellPosition::Quote | CellPosition::Closed, b' ' | b'\t' | b'\r') => {
                CellPosition::Closed
            }
            (CellPosition::Quote | CellPosition::Closed, _) if self.has_newline => {
                CellPosition::Stray
            }
            _ => CellPosition::Plain,
        };
        false
    }
}
