//! Translates a regular expression from the syntax of Go into that of the `regex` crate.
//!
//! Invariant: the translation matches the same texts. The two differ in these ways. In Go, `\d`,
//! `\w`, `\s` and `\b` know only ASCII, a brace that begins no count is literal, any punctuation
//! may be escaped, `\Q..\E` quotes, octal escapes exist, and a class has neither classes inside it
//! nor operators such as `&&`.

/// The largest count of a repetition.
const MAX_COUNT: u32 = 1_000;
/// A message quotes at most this many characters.
const MAX_QUOTED_CHARS: usize = 100;

/// An expression in the syntax of the `regex` crate.
#[derive(Default)]
pub(super) struct TranslatedRegex {
    pub(super) text: String,
    /// How many of its character classes may hold much of Unicode. Those are costly to compile.
    pub(super) wide_classes: usize,
}

/// Translates an expression, or says in Go's words why it is invalid. The `regex` crate finds the
/// remaining faults.
pub(super) fn translate(text: &str) -> Result<TranslatedRegex, String> {
    let mut translator = GoRegexTranslator { rest: text, out: TranslatedRegex::default() };
    let mut open = 0_usize;
    loop {
        let start = translator.rest;
        match translator.take() {
            None if open == 0 => return Ok(translator.out),
            None => return Err(fault("missing closing )", text)),
            Some('(') => {
                open += 1;
                translator.group(start)?;
            }
            Some(')') => {
                open = open.checked_sub(1).ok_or_else(|| fault("unexpected )", text))?;
                translator.push(")");
            }
            Some('[') => translator.class(start)?,
            Some('{') => translator.brace(start)?,
            Some('\\') => translator.escape(start)?,
            Some(sign @ ('.' | '*' | '+' | '?' | '|' | '^' | '$')) => {
                translator.out.text.push(sign);
            }
            Some(other) => translator.literal(other),
        }
    }
}

fn fault(why: &str, part: &str) -> String {
    format!("{why}: `{}`", part.chars().take(MAX_QUOTED_CHARS).collect::<String>())
}

/// The state of a translation. Each method begins after the character that selected it. Its `start`
/// argument is the text from that character on.
struct GoRegexTranslator<'a> {
    rest: &'a str,
    out: TranslatedRegex,
}

impl<'a> GoRegexTranslator<'a> {
    /// Translates the start of a group, after `(`. Nothing refers to the name of a group, so it is
    /// left out.
    fn group(&mut self, start: &'a str) -> Result<(), String> {
        self.push("(");
        if self.accept("?P<") {
            let name =
                self.take_while(|character| character.is_ascii_alphanumeric() || character == '_');
            if name.is_empty() || !self.accept(">") {
                return Err(self.fault("invalid named capture", start));
            }
        } else if self.accept("?") {
            let flags = self.take_while(|character| "imsU-".contains(character));
            if !self.rest.starts_with([':', ')']) {
                self.take();
                return Err(self.fault("invalid or unsupported Perl syntax", start));
            }
            self.push("?");
            self.push(flags);
        }
        Ok(())
    }

    /// Translates what follows `{`, which is literal unless it begins `{n}`, `{n,}` or `{n,m}`.
    fn brace(&mut self, start: &'a str) -> Result<(), String> {
        let behind = self.rest;
        let least = self.take_while(|character| character.is_ascii_digit());
        let most = if self.accept(",") {
            self.take_while(|character| character.is_ascii_digit())
        } else {
            ""
        };
        if least.is_empty() || !self.accept("}") {
            self.rest = behind;
            self.literal('{');
            return Ok(());
        }
        let fits = |count: &str| count.parse().is_ok_and(|count: u32| count <= MAX_COUNT);
        if !fits(least) || !(most.is_empty() || fits(most)) {
            return Err(self.fault("invalid repeat count", start));
        }
        self.push(self.consumed_since(start));
        Ok(())
    }

    /// Translates what follows a backslash outside a class.
    fn escape(&mut self, start: &'a str) -> Result<(), String> {
        const ANCHORS: [(&str, &str); 4] =
            [("A", r"\A"), ("z", r"\z"), ("b", r"(?-u:\b)"), ("B", r"(?-u:\B)")];
        if let Some((_, anchor)) = ANCHORS.iter().find(|(letter, _)| self.accept(letter)) {
            self.push(anchor);
        } else if self.accept("Q") {
            let (quoted, rest) = self.rest.split_once(r"\E").unwrap_or((self.rest, ""));
            self.rest = rest;
            self.push(&regex::escape(quoted));
        } else {
            self.rest = start;
            if !self.escaped_class() {
                let character = self.character()?;
                self.literal(character);
            }
        }
        Ok(())
    }

    /// Translates a class, after `[`. A `]` is literal if it comes first.
    fn class(&mut self, start: &'a str) -> Result<(), String> {
        let negated = self.accept("^");
        self.push(if negated { "[^" } else { "[" });
        loop {
            if self.rest.is_empty() {
                return Err(fault("missing closing ]", start));
            }
            // With a negated class inside it, a class holds nearly all of Unicode.
            let inverse =
                [r"\D", r"\W", r"\S", "[:^"].iter().any(|prefix| self.rest.starts_with(prefix));
            self.out.wide_classes += usize::from(inverse);
            if !self.named_class() && !self.escaped_class() {
                self.range()?;
            }
            if self.accept("]") {
                self.push("]");
                return Ok(());
            }
        }
    }

    /// Takes a character of a class, or a range of characters.
    fn range(&mut self) -> Result<(), String> {
        let start = self.rest;
        let first = self.character()?;
        self.literal(first);
        if self.rest != "-" && !self.rest.starts_with("-]") && self.accept("-") {
            let last = self.character()?;
            if last < first {
                return Err(self.fault("invalid character class range", start));
            }
            self.out.wide_classes += usize::from(u32::from(last) - u32::from(first) > 0xff);
            self.push("-");
            self.literal(last);
        }
        Ok(())
    }

    /// Takes a class such as `[:alpha:]`, if one comes next.
    fn named_class(&mut self) -> bool {
        let start = self.rest;
        let named = self.accept("[:")
            && !self
                .take_while(|character| character.is_ascii_lowercase() || character == '^')
                .is_empty()
            && self.accept(":]");
        if named {
            self.push(self.consumed_since(start));
        } else {
            self.rest = start;
        }
        named
    }

    /// Takes a class such as `\d` or `\p{Greek}`, if one comes next.
    fn escaped_class(&mut self) -> bool {
        const ASCII: [(&str, &str); 6] = [
            (r"\d", "[0-9]"),
            (r"\D", "[^0-9]"),
            (r"\w", "[0-9A-Za-z_]"),
            (r"\W", "[^0-9A-Za-z_]"),
            (r"\s", r"[\t\n\f\r ]"),
            (r"\S", r"[^\t\n\f\r ]"),
        ];

        if let Some((_, class)) = ASCII.iter().find(|(escape, _)| self.accept(escape)) {
            self.push(class);
            return true;
        }

        let start = self.rest;
        let mut negated = self.accept(r"\P");
        if !negated && !self.accept(r"\p") {
            return false;
        }

        let name = if self.accept("{") {
            negated ^= self.accept("^");
            let name =
                self.take_while(|character| character.is_ascii_alphabetic() || character == '_');
            self.accept("}").then(|| name.to_owned())
        } else {
            self.take().filter(char::is_ascii_alphabetic).map(String::from)
        };
        let Some(name) = name else {
            self.rest = start;
            return false;
        };

        self.out.wide_classes += 1;
        self.push(&format!(r"\{}{{{name}}}", if negated { 'P' } else { 'p' }));
        true
    }

    /// Takes one character, which may be escaped.
    fn character(&mut self) -> Result<char, String> {
        let start = self.rest;
        if let Some(plain) = self.take().filter(|character| *character != '\\') {
            return Ok(plain);
        }

        let octal =
            self.rest.bytes().take(3).take_while(|byte| matches!(byte, b'0'..=b'7')).count();
        // A single digit other than 0 would be a backreference, and not an octal escape.
        let escaped = if octal > 1 || self.rest.starts_with('0') {
            self.code(octal, 8)
        } else {
            match self.take() {
                None => return Err(fault("trailing backslash at end of expression", "")),
                Some('x') if self.accept("{") => {
                    let digits = self.rest.bytes().take_while(u8::is_ascii_hexdigit).count();
                    self.code(digits, 16).filter(|_| self.accept("}"))
                }
                Some('x') => self.code(2, 16),
                Some('a') => Some('\x07'),
                Some('f') => Some('\x0c'),
                Some('n') => Some('\n'),
                Some('r') => Some('\r'),
                Some('t') => Some('\t'),
                Some('v') => Some('\x0b'),
                other => other
                    .filter(|character| character.is_ascii() && !character.is_ascii_alphanumeric()),
            }
        };

        escaped.ok_or_else(|| self.fault("invalid escape sequence", start))
    }

    /// Consumes `digits` digits, and returns the character with that code.
    fn code(&mut self, digits: usize, radix: u32) -> Option<char> {
        let (digits, rest) = self.rest.split_at_checked(digits)?;
        self.rest = rest;
        u32::from_str_radix(digits, radix).ok().and_then(char::from_u32)
    }

    fn literal(&mut self, character: char) {
        if r"\.+*?()|[]{}^$#&-~".contains(character) {
            self.out.text.push('\\');
        }
        self.out.text.push(character);
    }

    fn push(&mut self, text: &str) {
        self.out.text.push_str(text);
    }

    fn take(&mut self) -> Option<char> {
        let mut characters = self.rest.chars();
        let first = characters.next();
        self.rest = characters.as_str();
        first
    }

    fn take_while(&mut self, wanted: impl Fn(char) -> bool) -> &'a str {
        let start = self.rest;
        self.rest = start.trim_start_matches(wanted);
        self.consumed_since(start)
    }

    fn accept(&mut self, prefix: &str) -> bool {
        let rest = self.rest.strip_prefix(prefix);
        self.rest = rest.unwrap_or(self.rest);
        rest.is_some()
    }

    /// Returns the text that was consumed since `rest` was `start`.
    fn consumed_since(&self, start: &'a str) -> &'a str {
        &start[..start.len() - self.rest.len()]
    }

    fn fault(&self, why: &str, start: &'a str) -> String {
        fault(why, self.consumed_since(start))
    }
}
