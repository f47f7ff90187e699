//! Tests of `Secrets`: how text is parsed, and what errors and debug output show.

use super::*;

const HEX: &str = "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f";
const BASE64: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

fn bytes(secrets: &Secrets) -> Vec<[u8; 32]> {
    secrets.keys().copied().collect()
}

fn text(result: Result<Secrets, SecretError>) -> String {
    result.expect_err("invalid secrets").to_string()
}

#[test]
fn file_may_contain_hexadecimal_and_base64_secrets() {
    let file = |last: &str| format!("# the new one\n\n  {HEX}  # since May\r\n\t\n{}{last}\n", "_/".repeat(21));
    let secrets = Secrets::parse(&file("8")).expect("good");
    // This secret is invalid base64: the two unused bits of its last character must be 0, but one is set.
    let ambiguous = Secrets::parse(&file("9"));
    assert!(matches!(ambiguous, Err(SecretError::Character { line: 5, column: 43 })), "{ambiguous:?}");
    let counted: [u8; 32] = std::array::from_fn(|at| at as u8);
    assert_eq!(bytes(&secrets), [counted, [0xff; 32]]);
    assert_eq!((secrets.len(), secrets.sealing()), (2, Sealing::Required));
    for form in [BASE64, BASE64.trim_end_matches('=')] {
        assert_eq!(bytes(&Secrets::parse(form).expect("good")), [counted]);
    }
    assert_eq!(bytes(&Secrets::parse(&HEX.to_uppercase()).expect("good")), [counted]);
}

#[test]
fn file_may_have_any_common_encoding() {
    let text = format!("\u{feff}# März\r\n{HEX}\r\n\u{feff}{}\r\n", "ff".repeat(32));
    let latin_1 = text.chars().filter_map(|char| u8::try_from(char).ok()).collect();
    let utf_16 = |order: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(order).collect();
    let file = std::env::temp_dir().join(format!("peerlimit-secrets-encodings-{}", std::process::id()));
    for content in [text.clone().into_bytes(), latin_1, utf_16(u16::to_le_bytes), utf_16(u16::to_be_bytes)] {
        std::fs::write(&file, content).expect("writable");
        let secrets = Secrets::from_file(&file);
        std::fs::remove_file(&file).expect("exists");
        assert_eq!(bytes(&secrets.expect("good")), [std::array::from_fn(|at| at as u8), [0xff; 32]]);
    }
}

#[test]
fn errors_name_the_line_and_never_show_the_secret() {
    let cases = [
        (text(Secrets::parse("# nothing\n\n")), "no secret given, expected 1 to 8"),
        (text(Secrets::new([])), "no secret given, expected 1 to 8"),
        (text(Secrets::new((1..10).map(|byte| [byte; 32]))), "too many secrets, expected at most 8"),
        (
            text(Secrets::parse(&format!("{HEX}\nsecretive"))),
            "secret in line 2 has 9 characters, expected 64 (hexadecimal) or 43 (base64 without the `=`); create a secret \
             with `openssl rand -hex 32`",
        ),
        (text(Secrets::parse(&HEX.replacen('1', "ä", 1))), "secret in line 1 has an invalid character at column 4"),
        (text(Secrets::parse(&BASE64.replace('8', "€"))), "secret in line 1 has an invalid character at column 43"),
        (text(Secrets::parse(&HEX[1..])), "secret in line 1 has 63 characters, "),
        (text(Secrets::parse(&BASE64.replace('w', "!"))), "secret in line 1 has an invalid character at column 6"),
        (text(Secrets::parse(&format!("\n{}x", &HEX[1..]))), "secret in line 2 has an invalid character at column 64"),
        (text(Secrets::parse(&"0".repeat(64))), "secret in line 1 is all zeros, must be random"),
        (text(Secrets::parse(&format!("{HEX}\n#\n{BASE64}"))), "secret in line 3 is a duplicate"),
        (text(Secrets::from_file("/nowhere/at/all")), "cannot read the secrets file"),
    ];
    assert_eq!(format!("{:?}", SecretError::Empty), "no secret given, expected 1 to 8");
    for (outcome, expected) in cases {
        assert!(outcome.starts_with(expected), "{outcome:?} is not {expected:?}");
        assert!(!outcome.contains("secretive") && !outcome.contains("0a0b0c"), "{outcome:?}");
    }
}

#[test]
fn debug_output_hides_the_secrets() {
    let all = [
        format!("{:?}", secrets(&[7, 9]).at_stage(Sealing::Prepared)),
        format!("{:?}", sealer(RUN, &[7])),
        format!("{:?}", Some(secrets(&[7]))),
    ];
    assert_eq!(all, ["Secrets(2, Prepared)", "Seal { sealing: Required, secrets: 1 }", "Some(Secrets(1, Required))"]);
}

#[test]
fn additional_secrets_are_only_used_to_decrypt() {
    let both = secrets(&[2]).at_stage(Sealing::Preferred).also_open(&secrets(&[1, 2])).expect("two");
    assert_eq!((bytes(&both), both.sealing()), (vec![[2; 32], [1; 32]], Sealing::Preferred));
    let many = secrets(&[1, 2, 3, 4, 5]);
    assert!(matches!(many.also_open(&secrets(&[6, 7, 8, 9])), Err(SecretError::TooMany)));
}

proptest! {
    #![proptest_config(config(300))]

    #[test]
    fn secrets_are_parsed_in_each_encoding(secret in any::<[u8; 32]>().prop_filter("not zero", |secret| *secret != [0; 32])) {
        let hex: String = secret.iter().map(|byte| format!("{byte:02x}")).collect();
        prop_assert_eq!(bytes(&Secrets::parse(&hex).expect("good")), [secret]);
        const ALPHABET: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
        let bit = |at: usize| secret.get(at / 8).map_or(0, |byte| byte >> (7 - at % 8) & 1);
        let base64: String = (0..43)
            .map(|char| (0..6).fold(0, |value, at| value << 1 | usize::from(bit(char * 6 + at))))
            .map(|value| char::from(ALPHABET[value]))
            .collect();
        prop_assert_eq!(bytes(&Secrets::parse(&base64).expect("good")), [secret]);
        // Setting the two unused bits of the last base64 character must not yield another encoding of the same secret.
        for other in ALPHABET {
            let changed = format!("{}{}", &base64[..42], char::from(*other));
            if changed != base64
                && let Ok(parsed) = Secrets::parse(&changed)
            {
                prop_assert_ne!(bytes(&parsed), [secret]);
            }
        }
    }

    #[test]
    fn arbitrary_text_does_not_panic(text in "\\PC{0,70}", lines in "[0-9a-fA-F#\n =+/]{0,300}") {
        let _parsed = (Secrets::parse(&text), Secrets::parse(&lines));
    }
}
