//! Finds where lines and rows end, byte by byte.
//!
//! Invariant: a line of line protocol ends where the parser ends it, and a row of CSV where the quotes of RFC 4180
//! allow it.

/// Where the scanner is within a text.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Scan {
    Lines(Line),
    Rows(Row),
}

impl Default for Scan {
    fn default() -> Self {
        Self::Lines(Line::default())
    }
}

impl Scan {
    /// For CSV, with the byte between cells if it is known.
    pub(crate) const fn rows(separator: Option<u8>) -> Self {
        Self::Rows(Row { separator, place: Place::Start, has_newline: false })
    }

    /// Takes the next byte; true if a line ends behind it.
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
            Self::Lines(line) => *line = Line::default(),
            Self::Rows(row) => (row.place, row.has_newline) = (Place::Start, false),
        }
    }

    /// Whether a quoted cell of several lines has text behind its closing quote. Then that quote belongs to a later
    /// row, and the first one was never closed.
    #[inline]
    pub(crate) const fn is_stray(&self) -> bool {
        matches!(self, Self::Rows(Row { place: Place::Stray, .. }))
    }

    /// Within quotes a newline ends nothing.
    pub(crate) const fn is_quoted(&self) -> bool {
        match self {
            Self::Lines(line) => line.quoted,
            Self::Rows(row) => matches!(row.place, Place::Quoted),
        }
    }
}

/// The same rules as the parser's. Quotes count only in field values: behind the first space, and behind more equals
/// signs than commas.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Line {
    escaped: bool,
    quoted: bool,
    fields: bool,
    equals: usize,
    commas: usize,
}

impl Line {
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

/// Quotes count only at the beginning of a cell.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Row {
    /// None: any of those that are found without being named.
    separator: Option<u8>,
    place: Place,
    /// Whether the present cell has a newline.
    has_newline: bool,
}

#[derive(Clone, Copy, Debug)]
enum Place {
    /// At the beginning of a cell.
    Start,
    /// In a cell without quotes, or in text behind the closing quote.
    Plain,
    Quoted,
    /// Behind a quote that ends the quoted text, unless another one follows.
    Quote,
    /// In spaces behind the closing quote.
    Closed,
    /// See [`Scan::is_stray`].
    Stray,
}

impl Row {
    fn ends(&mut self, byte: u8) -> bool {
        let separates = match self.separator {
            Some(separator) => byte == separator,
            None => matches!(byte, b',' | b';' | b'\t'),
        };
        self.place = match (self.place, byte) {
            (Place::Quoted, b'"') => Place::Quote,
            (Place::Quoted, b'\n') => {
                self.has_newline = true;
                Place::Quoted
            }
            (Place::Start, b'"') => {
                self.has_newline = false;
                Place::Quoted
            }
            (Place::Quoted, _) | (Place::Quote, b'"') => Place::Quoted,
            (_, b'\n') => {
                self.place = Place::Start;
                return true;
            }
            _ if separates => Place::Start,
            (Place::Start, b' ') => Place::Start,
            (Place::Quote | Place::Closed, b' ' | b'\t' | b'\r') => Place::Closed,
            (Place::Quote | Place::Closed, _) if self.has_newline => Place::Stray,
            _ => Place::Plain,
        };
        false
    }
}
