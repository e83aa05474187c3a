use super::*;

const SECRET: [u8; 32] = [7; 32];
const OTHER_SECRET: [u8; 32] = [9; 32];
const NAME: &str = "shop_api_key";
const VALUE: &[u8] = b"correct horse\n";
const GOLDEN: &str = include_str!("../../tests/golden/sealed-file-v1.sealed");

fn recipient() -> Recipient {
    Recipient::parse(&public_key(&SECRET)).unwrap()
}

fn random() -> [u8; RANDOM_BYTES] {
    std::array::from_fn(|index| u8::try_from(index).unwrap())
}

fn sealed(name: &str, value: &[u8]) -> String {
    seal(name, value, &recipient(), &random()).unwrap()
}

fn opened(file: impl AsRef<[u8]>) -> Result<Vec<u8>, SealedFileError> {
    assert!(is_sealed(file.as_ref()));
    open(file.as_ref(), NAME, &[&OTHER_SECRET, &SECRET]).map(|value| value.to_vec())
}

fn utf16(text: &str, encode: fn(u16) -> [u8; 2]) -> Vec<u8> {
    let text = format!("\u{feff}{text}");
    text.encode_utf16().flat_map(encode).collect()
}

#[test]
fn a_file_for_another_secret_is_rejected_without_revealing_the_name_inside() {
    let file = sealed("bank_key", VALUE);
    let (sealed_for, name) = ("bank_key".to_owned(), NAME.to_owned());
    let wrong_name = SealedFileError::WrongName { sealed_for, name };
    assert_eq!(opened(&file), Err(wrong_name));
    let edited = opened(file.replace("bank_key", NAME)).unwrap_err();
    assert_eq!(edited, SealedFileError::EditedName { name: NAME.into() });
    let disguised = opened(file.replace("bank_key", "other")).unwrap_err();
    assert!(!disguised.to_string().contains("bank"), "{disguised}");
    assert_eq!(opened(sealed("SHOP_api_KEY", VALUE)).unwrap(), VALUE);
}

#[test]
fn a_file_for_another_cluster_names_its_key() {
    for secrets in [&[&OTHER_SECRET][..], &[]] {
        let key = public_key(&SECRET);
        let error = open(GOLDEN.as_bytes(), NAME, secrets).unwrap_err();
        assert_eq!(error, SealedFileError::UnknownKey { key });
    }
}

#[test]
fn damaged_files_are_recognized_and_rejected() {
    use SealedFileError::{Damaged, Malformed, MergeConflict, NewerFormat, TooLarge, Truncated};
    let lines: Vec<_> = GOLDEN.lines().collect();
    let without = |index: usize| [&lines[..index], &lines[index + 1..]].concat().join("\n");
    let after_end = lines.len() + 1;
    for (file, error) in [
        (
            format!("<<<<<<< HEAD\n{GOLDEN}=======\n{GOLDEN}>>>>>>> main\n"),
            MergeConflict { line: 1 },
        ),
        (
            GOLDEN.replace("\n\n", "\n\n<<<<<<< HEAD\n"),
            MergeConflict { line: 6 },
        ),
        (without(0), Malformed { line: 1 }),
        (without(2), Malformed { line: 3 }),
        (without(10), Damaged),
        (without(lines.len() - 1), Truncated),
        (GOLDEN.replace('\n', " "), Malformed { line: 1 }),
        (GOLDEN.replace(NAME, "\x1b[2J"), Malformed { line: 3 }),
        (GOLDEN.repeat(2), Malformed { line: after_end }),
        (GOLDEN.replace(": 1", ": 2"), NewerFormat { found: 2 }),
        (GOLDEN.to_owned() + &"\n".repeat(MAX_FILE_BYTES), TooLarge),
    ] {
        assert_eq!(opened(file), Err(error));
    }
}

#[test]
fn a_changed_byte_in_the_encrypted_data_is_detected() {
    let mut armor = Armor::decode(GOLDEN.as_bytes()).unwrap();
    for index in (0..armor.body.len()).step_by(7) {
        armor.body[index] ^= 1;
        let result = opened(armor.encode());
        assert_eq!(result, Err(SealedFileError::Damaged), "byte {index}");
        armor.body[index] ^= 1;
    }
}

#[test]
fn encrypted_data_in_another_format_is_rejected() {
    let mut armor = Armor::decode(GOLDEN.as_bytes()).unwrap();
    for plaintext in [
        &b"an ordinary age file"[..],
        b"WXSEALED\x02\x0cshop_api_key\0\0\0\x01x",
        b"WXSEALED\x01\xffshop_api_key\0\0\0\x01x",
        b"WXSEALED\x01\x0cshop_api_key\xff\xff\xff\xffx",
        b"WXSEALED\x01\x0cshop_api_key\0\0\0\0",
        b"WXSEALED\x01\x0cshop_api_key\0\0\0\x01xy",
    ] {
        armor.body = encrypt(&[plaintext], &recipient(), &random()).unwrap();
        assert_eq!(opened(armor.encode()), Err(SealedFileError::Damaged));
    }
}

#[test]
fn invalid_names_sizes_and_recipients_are_not_sealed() {
    for name in ["", "a\nKey: b", &"a".repeat(65)] {
        let result = seal(name, VALUE, &recipient(), &random());
        assert_eq!(result, Err(SealedFileError::InvalidName));
    }
    for bytes in [0, MAX_VALUE_BYTES + 1] {
        let result = seal(NAME, &vec![1; bytes], &recipient(), &random());
        assert_eq!(result, Err(SealedFileError::InvalidSize { bytes }));
    }
    let unlock_key = crate::UnlockKey::from_slice(&SECRET).unwrap();
    let recipient = Recipient::of_unlock_key(&unlock_key);
    let result = seal(NAME, VALUE, &recipient, &random());
    assert_eq!(result, Err(SealedFileError::InvalidRecipient));
}

#[test]
fn ordinary_data_is_not_a_sealed_file() {
    for data in [
        "",
        "password\n",
        "age-encryption.org/v1\n",
        "-----BEGIN AGE ENCRYPTED FILE-----\n",
        "grep -e '-----BEGIN WAXSEAL SEALED SECRET-----' *\n",
    ] {
        assert!(!is_sealed(data.as_bytes()), "{data}");
    }
}

#[test]
fn the_format_matches_the_golden_file() {
    let file = sealed(NAME, VALUE);
    assert!(file == GOLDEN, "the format changed:\n{file}");
    assert_eq!(opened(GOLDEN).unwrap(), VALUE);
}

#[test]
fn files_survive_git_and_editors() {
    for file in [
        GOLDEN.replace('\n', "\r\n").into_bytes(),
        GOLDEN.replace('\n', "\r").into_bytes(),
        GOLDEN.replace('\n', " \n\t").into_bytes(),
        GOLDEN.replace("\n\n", "\n").into_bytes(),
        GOLDEN.trim_end().into(),
        format!("\u{feff}{GOLDEN}").into_bytes(),
        format!("# Rotated in May\n\n{GOLDEN}\n\n").into_bytes(),
        utf16(GOLDEN, u16::to_le_bytes),
        utf16(GOLDEN, u16::to_be_bytes),
    ] {
        assert_eq!(opened(file).unwrap(), VALUE);
    }
}

#[test]
fn padding_hides_the_length_of_short_values() {
    for length in [1, 40, PADDING_BYTES] {
        let value = vec![0; length];
        let file = sealed(NAME, &value);
        assert_eq!(file.len(), GOLDEN.len());
        assert_eq!(opened(file).unwrap(), value);
    }
}

#[test]
fn the_largest_value_fits_in_the_largest_encoding() {
    let value = vec![0xa5; MAX_VALUE_BYTES];
    let file = sealed(NAME, &value).replace('\n', "\r\n");
    assert!(opened(utf16(&file, u16::to_le_bytes)).unwrap() == value);
}
