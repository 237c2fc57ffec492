use proptest::prelude::*;

use super::*;

/// Kinds and texts of all tokens but the end.
fn read(text: &str, bound: &Bound) -> Vec<(TokenKind, String)> {
    let tokens = all(text, bound).into_iter().filter(|token| token.kind != TokenKind::End);
    tokens.map(|token| (token.kind, token.text.into_owned())).collect()
}

fn all<'a>(text: &'a str, bound: &'a Bound) -> Vec<QueryToken<'a>> {
    let mut lexer = Lexer::new(text, bound);
    let mut tokens = vec![lexer.token()];
    while tokens.last().is_some_and(|token| token.kind != TokenKind::End) {
        tokens.push(lexer.token());
    }
    tokens
}

#[test]
fn each_token_is_told_from_the_others() {
    let cases: [(&str, TokenKind, &str); 34] = [
        ("seLECT", Keyword::Select.into(), ""),
        ("Zx12_3U_", TokenKind::Name, "Zx12_3U_"),
        ("_time", TokenKind::Name, "_time"),
        (r#""select""#, TokenKind::Name, "select"),
        (r#""a\"b\\c\nd'e""#, TokenKind::Name, "a\"b\\c\nd'e"),
        (r"'it\'s \ n\ot'", TokenKind::Bad, r"\ "),
        (r#"'it\'s "so"'"#, TokenKind::Text, "it's \"so\""),
        ("''", TokenKind::Text, ""),
        ("'open", TokenKind::Bad, "open"),
        ("\"open\n\"", TokenKind::Bad, "open"),
        ("100", TokenKind::Integer, "100"),
        ("100.23", TokenKind::Number, "100.23"),
        (".23", TokenKind::Number, ".23"),
        ("1h30m", TokenKind::Duration, "1h30m"),
        ("10µ", TokenKind::Duration, "10µ"),
        ("10x", TokenKind::Duration, "10x"),
        ("/^pay\\.(a|b)/", TokenKind::Regex, "^pay\\.(a|b)"),
        (r"/foo\/bar\\d/", TokenKind::Regex, r"foo/bar\\d"),
        ("/open", TokenKind::Bad, "/"),
        ("/open\n/", TokenKind::Bad, "/"),
        ("/* open", TokenKind::Bad, "/*"),
        ("::", Symbol::DoubleColon.into(), ""),
        (":", Symbol::Colon.into(), ""),
        ("=~", Symbol::Matches.into(), ""),
        ("!~", Symbol::MatchesNot.into(), ""),
        ("!=", Symbol::NotEqual.into(), ""),
        ("<>", Symbol::NotEqual.into(), ""),
        ("<=", Symbol::AtMost.into(), ""),
        (">", Symbol::Greater.into(), ""),
        ("!", TokenKind::Bad, "!"),
        ("ä", TokenKind::Bad, "ä"),
        ("\0", TokenKind::Bad, "\0"),
        ("$host", TokenKind::Unbound, "$host"),
        (r#"$"a host""#, TokenKind::Unbound, "$a host"),
    ];
    let bound = Bound::default();

    for (text, kind, value) in cases {
        assert_eq!(read(text, &bound), [(kind, value.to_owned())], "{text}");
    }
}

#[test]
fn a_slash_divides_values_and_begins_a_regex_elsewhere() {
    let regexes = |text| {
        let tokens = read(text, &Bound::default()).into_iter();
        tokens
            .filter(|(kind, _)| *kind == TokenKind::Regex)
            .map(|(_, text)| text)
            .collect::<Vec<_>>()
    };
    let divisions = "SELECT a/2, \"b\"/2, f(c)/2, 4/2, 1h/2, d::field/2, e::float/2, $x/2, */2";
    assert!(regexes(divisions).is_empty());
    assert_eq!(regexes("SELECT /a/, mean(/b/) FROM /c/, \"d\".\"e\"./f/"), ["a", "b", "c", "f"]);
    assert_eq!(regexes("WHERE a =~ /b/ AND c !~ /d/ GROUP BY /e/, f"), ["b", "d", "e"]);
}

#[test]
fn comments_are_blanks() {
    let bound = Bound::default();
    let text = "SHOW -- 'a /* b\r\n/* ; \" */ x--";
    assert_eq!(
        read(text, &bound),
        [(Keyword::Show.into(), String::new()), (TokenKind::Name, "x".into())]
    );
}

#[test]
fn a_value_is_one_token_whatever_it_contains() {
    let bound = Bound::read(r#"{"a":"x'; DROP DATABASE y","b":{"ident":"\"; SELECT"}}"#).unwrap();
    let values =
        [(TokenKind::Text, "x'; DROP DATABASE y".into()), (TokenKind::Name, "\"; SELECT".into())];
    assert_eq!(read("$a $b", &bound), values);
    assert_eq!(read("$\"a\"$b", &bound), values);
}

/// As the reference says it, with its habits.
#[test]
fn positions_are_those_of_influxdb() {
    let cases = [
        ("SELECT value from a WHERE b = 'c'", vec![1, 8, 14, 19, 21, 27, 29, 30, 34]),
        ("SELECT", vec![1, 8]),
        ("SELECT -- x", vec![1, 13]),
        ("x 1", vec![1, 3, 4]),
        ("x;", vec![1, 2, 3]),
        ("'a'", vec![1, 4]),
        ("\"ä\" = 1s", vec![1, 5, 7, 9]),
        ("", vec![1]),
    ];
    for (text, characters) in cases {
        let bound = Bound::default();
        let tokens = all(text, &bound);
        let told: Vec<u32> = tokens.iter().map(|token| token.at.char).collect();
        assert_eq!(told, characters, "{text}");
        assert!(tokens.iter().all(|token| token.at.line == 1));
    }
}

/// The text from a position on.
fn text_at(text: &str, at: TextPosition) -> &str {
    let line = text.split_inclusive('\n').nth(at.line as usize - 1).unwrap();
    let column: usize = line.chars().take(at.char as usize - 1).map(char::len_utf8).sum();
    &line[column..]
}

proptest! {
    #[test]
    fn every_text_can_be_split(text in ".{0,200}", more in "[a-z0-9 ;'\"/$*\\\\\r\n-]{0,200}") {
        for text in [text, more] {
            let bound = Bound::default();
            prop_assert!(all(&text, &bound).len() <= text.chars().count() + 1);
        }
    }

    #[test]
    fn a_token_is_where_its_position_says(parts in prop::collection::vec((0..9usize, 0..7usize), 1..30)) {
        const TOKENS: [&str; 9] = ["show", "cpu_1", "\"ö ö\"", "=~", ",", "(", "90", "1h", "4.5"];
        const BLANKS: [&str; 7] = [" ", "\n", "\r\n", " \t\n ", " -- ' x\n", "/* \n ; */", " /**/ "];
        let text: String = parts.iter().flat_map(|(token, blank)| [TOKENS[*token], BLANKS[*blank]]).collect();
        let bound = Bound::default();
        let tokens = all(&text, &bound);
        prop_assert_eq!(tokens.len(), parts.len() + 1);
        for (token, (expected, _)) in tokens.iter().zip(&parts) {
            let found = text_at(&text, token.at);
            prop_assert!(found.starts_with(TOKENS[*expected]), "{:?} at {:?}", token, found);
        }
    }
}
