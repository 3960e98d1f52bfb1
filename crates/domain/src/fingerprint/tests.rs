use super::*;
use crate::fuzzing;
use proptest::prelude::*;

fn canonical(text: &[u8]) -> Option<Vec<u8>> {
    fuzzing::canonical(text, LongNumbers::Exact).0
}

fn json(text: &[u8]) -> Fingerprint {
    Fingerprint::of(&operation("POST /x"), Content::Json(text)).expect("json is never refused")
}

fn raw(text: &[u8]) -> Fingerprint {
    Fingerprint::of(&operation("POST /x"), Content::Raw(text)).expect("raw is never refused")
}

fn operation(text: &str) -> Operation {
    Operation::parse(text.to_owned()).expect("an operation")
}

#[test]
fn key_order_and_white_space_do_not_matter_in_json() {
    assert_eq!(
        json(br#"{"b":1,"a":[1.0,"x"]}"#),
        json(b"{ \"a\" : [1, \"\\u0078\"], \"b\":1e0 }")
    );
    assert_ne!(json(br#"{"a":1}"#), json(br#"{"a":2}"#));
    assert_ne!(json(br#"{"a":1}"#), raw(br#"{"a":1}"#));
}

#[test]
fn what_is_not_i_json_is_hashed_raw() {
    let cases: [&[u8]; 17] = [
        br#"{"a":1,"a":1}"#,
        br#"[{"x":{"a":1,"a":2}}]"#,
        br#""\ud800""#,
        br#""\udc00x""#,
        b"\"\xff\"",
        b"1.000000000000000001e400",
        b"1.000000000000000001e-99999999999999999999",
        b"[1234567890123456789,]",
        b"1e400",
        b"-1e400",
        b"{",
        b"",
        b"1 2",
        b"{\"a\":NaN}",
        br#"{"a":1,"\u0061":2}"#,
        b"1.7976931348623159e308",
        b"\xef\xbb\xbf1",
    ];
    for case in cases {
        assert_eq!(json(case).bytes, raw(case).bytes, "{}", case.escape_ascii());
    }
}

#[test]
fn numbers_at_the_edge_of_i_json_are_canonical() {
    for case in [
        "9007199254740991",
        "-9007199254740991",
        "1e20",
        "123456789012345678901.0",
        "\"9007199254740992\"",
    ] {
        assert_ne!(json(case.as_bytes()), raw(case.as_bytes()), "{case}");
    }
    assert_eq!(json(b"1e20"), json(b"100000000000000000000.0"));
    assert_eq!(json(b"-0.0"), json(b"0"));
    assert_eq!(json(b"-0"), json(b"0"));
}

#[test]
fn names_are_sorted_by_utf_16_code_units() {
    assert_eq!(
        canonical("{\"\u{fb33}\":1,\"\u{1f600}\":2,\"\\r\":3}".as_bytes()),
        Some(
            "{\"\\r\":3,\"\u{1f600}\":2,\"\u{fb33}\":1}"
                .as_bytes()
                .to_vec()
        )
    );
}

#[test]
fn values_follow_ecmascript() {
    for (text, expected) in [
        ("1e21", "1e+21"),
        ("999999999999999900000.0", "999999999999999900000"),
        ("0.000001", "0.000001"),
        ("0.0000001", "1e-7"),
        ("5e-324", "5e-324"),
        ("-1e-400", "0"),
        ("1.7976931348623157E308", "1.7976931348623157e+308"),
        ("333333333.33333329", "333333333.3333333"),
        ("9007199254740993.0", "9007199254740992"),
        (r#""\u0000\u001f\u000a\/\u0022""#, r#""\u0000\u001f\n/\"""#),
        (r#""\u007f\ud83d\ude00""#, "\"\u{7f}\u{1f600}\""),
        (r#"{"9007199254740992":1}"#, r#"{"9007199254740992":1}"#),
        (r#"["\\\"9007199254740992"]"#, r#"["\\\"9007199254740992"]"#),
    ] {
        let canonical = canonical(text.as_bytes());
        assert_eq!(canonical.as_deref(), Some(expected.as_bytes()), "{text}");
    }
}

#[test]
fn deeply_nested_json_is_hashed_raw() {
    let nested = |depth| "[".repeat(depth) + &"]".repeat(depth);
    for (depth, is_raw) in [(127, false), (128, true), (1_000_000, true)] {
        let text = nested(depth);
        assert_eq!(
            json(text.as_bytes()) == raw(text.as_bytes()),
            is_raw,
            "{depth}"
        );
    }
}

#[test]
fn parts_are_delimited() {
    let all = [
        Fingerprint::of(&operation("a"), Content::None),
        Fingerprint::of(&operation("b"), Content::None),
        Fingerprint::of(&operation(""), Content::Raw(b"a")),
        Fingerprint::of(&operation("a"), Content::Raw(b"")),
        Fingerprint::of(&operation("a"), Content::Digest(b"x")),
        Fingerprint::of(&operation("a"), Content::Raw(b"x")),
        Fingerprint::of(&operation("ax"), Content::Raw(b"")),
    ];
    for (i, one) in all.iter().enumerate() {
        for other in &all[i + 1..] {
            assert_ne!(one, other);
        }
    }
}

#[test]
fn a_digest_has_one_to_sixty_four_bytes() {
    for (length, good) in [(0, false), (1, true), (64, true), (65, false)] {
        let digest = vec![7; length];
        let result = Fingerprint::of(&operation(""), Content::Digest(&digest));
        assert_eq!(result.is_ok(), good, "{length}");
    }
}

#[test]
fn version_one_never_changes() {
    let fingerprint = Fingerprint::of(
        &operation("POST /v1/charges"),
        Content::Json(br#"{"amount":10}"#),
    )
    .expect("json is never refused");
    let hex: String = fingerprint
        .as_bytes()
        .iter()
        .map(|b| format!("{b:02x}"))
        .collect();
    // Computed independently with Python's hashlib.
    assert_eq!(
        hex,
        "01a87d7f0390e8393281115fa71973e8addac966d1d956ab6614e98b60f36c11cf"
    );
}

#[test]
fn long_numbers_compare_exactly() {
    // Numbers are equal within a row and differ between rows.
    let rows: [&[&str]; 14] = [
        &["1", "1.0000000000000001", "1.000000000000000000000"],
        &["1.00000000000000001"],
        &["1.000000000000000001", "0.0010000000000000000010e+3"],
        &["-1.000000000000000001", "-1000000000000000001E-18"],
        &["1.000000000000000099"],
        &["10.00000000000000001"],
        &["1234567890123456789", "1234567890123456789.00"],
        &["12345678901234567890", "1.234567890123456789e19"],
        &["1234567890123456788"],
        &["9007199254740992"],
        &["9007199254740993"],
        &["9007199254740993.0"],
        &["0", "1e-400", "0.000000000000000000000000"],
        &["1.000000000000000001e-400"],
    ];
    let numbers = || {
        let rows = rows.iter().enumerate();
        rows.flat_map(|(row, numbers)| numbers.iter().map(move |number| (row, number)))
    };
    for (row, a) in numbers() {
        for (other_row, b) in numbers() {
            let one = json(format!(r#"{{"a":{a},"b":2}}"#).as_bytes());
            let other = json(format!(r#"{{ "b": 2.0, "a": {b} }}"#).as_bytes());
            assert_eq!(one.bytes == other.bytes, row == other_row, "{a}, {b}");
        }
    }
}

#[test]
fn the_exact_form_never_changes() {
    let form = canonical(b"[-1.000000000000000001, 12345678901234567800, 9007199254740993]");
    let expected = b"[-1000000000000000001E-18,123456789012345678E2,9007199254740993E0]";
    assert_eq!(form.as_deref(), Some(&expected[..]));
}

#[test]
fn legacy_fallback_needs_an_unmarked_record() {
    let long = json(b"1.000000000000000001");
    assert_eq!(long.accepted_legacy(), None);
    for origin in [&[][..], &[7; 16], &[7; 24]] {
        let retry = long.for_legacy_record(origin).expect("unmarked");
        assert_eq!(retry.as_bytes(), long.as_bytes());
        assert_eq!(retry.accepted_legacy(), Some(&json(b"1")));
        assert_eq!(retry.for_legacy_record(origin), None);
        assert_eq!(long.for_legacy_record(&mark_origin(origin)), None);
        assert_eq!(json(b"1").for_legacy_record(origin), None);
    }
}

/// JSON text with varied numbers, escapes, whitespace and member order. Some of it is not I-JSON.
fn document() -> impl Strategy<Value = String> {
    let string = || {
        prop_oneof![
            4 => r#""[a-c]{0,3}""#,
            4 => r#""([ab /é\x7f\u{fb33}\u{1f600}]|\\["\\/bfnrt]|\\u(00[0-26][0-9a-fA-F]|fb33|d83d\\uDE00)){0,3}""#,
            1 => r#""(\\u[dD][7-9b-dE][0-9a-f]{2}|a){0,2}""#,
        ]
    };
    let leaf = prop_oneof![
        "true|false|null",
        r"-?(0|[1-9][0-9]{0,5})(\.[0-9]{1,4})?([eE][+-]?[0-9]{1,3})?",
        r"-?(0|[1-9][0-9]{0,19}|900719925474099[0-4])(\.0{0,9}[0-9]{1,18})?",
        any::<f64>().prop_map(|double| format!("{double:e}")),
        string(),
    ];
    leaf.prop_recursive(4, 24, 5, move |value| {
        let value = ("[ \t\r\n]?", value).prop_map(|(gap, value)| format!("{gap}{value}{gap}"));
        let member = (" ?", string(), value.clone())
            .prop_map(|(gap, name, value)| format!("{gap}{name}{gap}:{value}"));
        prop_oneof![
            prop::collection::vec(value, 0..5).prop_map(|all| format!("[{}]", all.join(","))),
            prop::collection::vec(member, 0..5).prop_map(|all| format!("{{{}}}", all.join(","))),
        ]
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1000, failure_persistence: None, ..ProptestConfig::default() })]

    /// Checks each document, and each variant of it with one byte removed or inserted.
    #[test]
    fn fingerprints_agree_with_version_0_1_0(
        text in document(),
        inserted in prop::sample::select(&b"\"\\,:[]{}01-+.eu \n\x0c\xff"[..]),
    ) {
        let text = text.as_bytes();
        let variants = (0..text.len()).flat_map(|at| {
            let (before, after) = text.split_at(at);
            [[before, &after[1..]].concat(), [before, &[inserted], after].concat()]
        });
        for text in variants.take(200).chain([text.to_vec()]) {
            fuzzing::fingerprint(&text);
            let released = match reference::canonical(&text) {
                Some(form) => Fingerprint::hash("json", b"POST /x", &form),
                None => raw(&text),
            };
            let current = json(&text);
            prop_assert_eq!(current.legacy.as_deref().unwrap_or(&current), &released);
            // A long number has at least 16 digits.
            let mut runs = text.split(|byte| !matches!(byte, b'0'..=b'9' | b'.'));
            prop_assert!(current.legacy.is_none() || runs.any(|run| run.len() >= 16));
        }
    }

    #[test]
    fn numbers_of_up_to_17_digits_follow_rfc_8785(
        number in r"-?(0\.0{0,20}[0-9]{1,17}|[1-9][0-9]{0,7}\.[0-9]{1,9})0{0,20}(e-?[0-9]{1,3})?",
    ) {
        prop_assert_eq!(canonical(number.as_bytes()), reference::canonical(number.as_bytes()));
    }
}
