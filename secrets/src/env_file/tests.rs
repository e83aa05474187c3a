use super::*;

fn entries(text: &[u8], syntax: Syntax) -> Vec<(String, String)> {
    let entries = parse(text, "", syntax).unwrap().entries.into_iter();
    entries
        .map(|entry| (entry.name, String::from_utf8(entry.value.to_vec()).unwrap()))
        .collect()
}

fn problems(text: &[u8]) -> Vec<(usize, Problem)> {
    match parse(text, "", Syntax::Dotenv) {
        Err(EnvFileError::Lines { lines, omitted: 0 }) => lines,
        other => panic!("{}: {other:?}", text.escape_ascii()),
    }
}

#[test]
fn invalid_and_ambiguous_lines_are_rejected() {
    for (text, problem) in [
        ("A", Problem::NotAssignment),
        ("A: b", Problem::NotAssignment),
        ("=b", Problem::NotAssignment),
        ("export A", Problem::NotAssignment),
        ("set A=b", Problem::NotAssignment),
        ("c2VjcmV0cw==", Problem::NotAssignment),
        ("_A=b", Problem::InvalidName),
        ("A/B=c", Problem::InvalidName),
        ("A=\"b", Problem::UnterminatedQuote),
        (r"A='b\'", Problem::UnterminatedQuote),
        ("A='it''s'", Problem::TextAfterQuote { line: 1 }),
        ("A=\"b\nC=\"#d\"", Problem::TextAfterQuote { line: 2 }),
        ("A=pa$word", Problem::Variable),
        ("A=pa$$", Problem::Variable),
        ("A=\"${B}\"", Problem::Variable),
        ("A=$(cat b)", Problem::Variable),
        (r#"A="\$b""#, Problem::Escape),
        (r#"A="it\'s""#, Problem::Escape),
        (r#"A="\0123""#, Problem::Escape),
        (r"A='b\\c'", Problem::DoubleBackslash),
        (r"A=b\nc", Problem::UnquotedLineBreak),
        ("A= # b", Problem::Comment),
        ("A=b\t# c", Problem::Comment),
        ("A=`b`", Problem::Delimiter),
        ("A=“b”", Problem::Delimiter),
        ("A=b\u{a0}", Problem::Delimiter),
    ] {
        assert_eq!(problems(text.as_bytes()), [(1, problem)], "{text}");
    }
    assert_eq!(problems(b"A='caf\xe9'"), [(1, Problem::Encoding)]);
    let large = format!("A={}", "b".repeat(MAX_SECRET_BYTES + 1));
    assert_eq!(problems(large.as_bytes()), [(1, Problem::TooLarge)]);
}

#[test]
fn all_bad_lines_are_reported_without_their_text() {
    let text = b"A='marker\r\nmarker'\r\nmarker\r\na=marker\r\nB=$marker\r\nB=\r\nC=\"marker\r\n";
    let expected = [
        (3, Problem::NotAssignment),
        (4, Problem::Duplicate { first: 1 }),
        (5, Problem::Variable),
        (6, Problem::Duplicate { first: 5 }),
        (7, Problem::UnterminatedQuote),
    ];
    assert_eq!(problems(text), expected);
    let error = parse(text, "", Syntax::Dotenv).unwrap_err();
    assert!(!format!("{error} {error:?}").contains("marker"));
    let file = parse(b"marker=marker", "", Syntax::Dotenv).unwrap();
    assert!(!format!("{file:?}").contains("marker"));

    let many = "x\n".repeat(MAX_REPORTED_LINES + 3);
    let error = parse(many.as_bytes(), "", Syntax::Dotenv).unwrap_err();
    assert!(error.to_string().ends_with("\nand 3 more"), "{error}");
}

#[test]
fn other_kinds_of_files_are_rejected() {
    for (text, error) in [
        (&b"\xff\xfeA\0=\0b\0"[..], EnvFileError::NotUtf8 { line: 1 }),
        (b"A=b\nC\0=\0d\0", EnvFileError::NotUtf8 { line: 2 }),
        (
            b"A=b\nC=ENC[AES256_GCM,data:AA==,type:str]",
            EnvFileError::Encrypted { line: 2 },
        ),
        (&vec![b'\n'; MAX_FILE_BYTES + 1], EnvFileError::TooLarge),
    ] {
        assert_eq!(parse(text, "", Syntax::Dotenv).unwrap_err(), error);
    }
}

#[test]
fn values_are_read_as_people_write_them() {
    for (text, value) in [
        ("A=b", "b"),
        ("  export\tA = b c \t", "b c"),
        ("\u{feff}# note\r\n\r\n\u{feff}A=b\r\n", "b"),
        ("A=b # it's a $note", "b"),
        ("A=#b#c", "#b#c"),
        ("A=YQ==", "YQ=="),
        ("A=it's \"b\"", "it's \"b\""),
        ("A=5$ or $5", "5$ or $5"),
        (r"A=C:\temp\\x", r"C:\temp\\x"),
        ("A=' b # c ' # note", " b # c "),
        (r#"A='$b ${c} \n "d" it\'s'"#, r#"$b ${c} \n "d" it's"#),
        (r#"A="b\n\t\"c\" \\n \d \\""#, "b\n\t\"c\" \\n \\d \\"),
        ("A=\"b\r\n# c\r\n\r\nD=e\r\n\"\r\n", "b\n# c\n\nD=e\n"),
        ("A=pässword\r", "pässword"),
    ] {
        let expected = [("A".to_owned(), value.to_owned())];
        assert_eq!(entries(text.as_bytes(), Syntax::Dotenv), expected, "{text}");
    }
    let expected = [("export".to_owned(), "b".to_owned())];
    assert_eq!(entries(b"# caf\xe9\nexport=b", Syntax::Dotenv), expected);
}

#[test]
fn the_sops_syntax_decodes_only_line_breaks() {
    let expected = [("A".to_owned(), " \"b\" #$c\n\\t".to_owned())];
    assert_eq!(entries(b"#x\nA= \"b\" #$c\\n\\t\n", Syntax::Sops), expected);
}

#[test]
fn empty_values_are_skipped_and_names_get_the_prefix() {
    let file = parse(b"A=\nB=''\n_C=d\nE=\"\" # note", "shop", Syntax::Dotenv).unwrap();
    assert_eq!(file.empty_lines, [1, 2, 4]);
    let [entry] = &file.entries[..] else {
        panic!("{file:?}");
    };
    assert_eq!((entry.line, entry.name.as_str()), (3, "shop_C"));
}

#[test]
fn lines_that_a_stack_reads_differently_are_found() {
    let text =
        b"\xef\xbb\xbfA=\"one\"\r\n# B='x'\r\nB=pier #9\r\n  C=a=b#c\r\nD=''\r\nE=\r\nF=end \r\n";
    assert_eq!(
        lines_unlike_stack(text, &parse(text, "", Syntax::Dotenv).unwrap()),
        [1, 3, 5, 7]
    );
    let file = parse_stack(text, "").unwrap();
    let values = file
        .entries
        .iter()
        .map(|entry| str::from_utf8(&entry.value).unwrap());
    assert!(values.eq(["\"one\"", "pier #9", "a=b#c", "''", "end "]));
    assert!(lines_unlike_stack(text, &file).is_empty());
}

#[test]
fn the_stack_syntax_never_turns_part_of_a_quoted_value_into_a_name() {
    for text in [
        "KEY=\"first\nc2Vjb25k==\"\n",
        "KEY='first\r\nc2Vjb25k=' # it's",
        "KEY=\"say \\\"hi\\\"\nc2Vjb25k==\"",
    ] {
        let error = super::parse_stack(text.as_bytes(), "").unwrap_err();
        let lines = vec![(1, Problem::SeveralLines)];
        assert_eq!(error, EnvFileError::Lines { lines, omitted: 0 });
    }
    let file = super::parse_stack(b"A='x\nB=y\n", "").unwrap();
    assert_eq!(*file.entries[0].value, b"'x");
}
