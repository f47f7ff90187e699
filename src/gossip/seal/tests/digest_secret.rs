//! Tests of the digest secret: equal secrets yield equal keys, however they are written.

use super::*;

const HEX: &str = "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f";
const BASE64: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

#[test]
fn encryption_secret_yields_its_own_key_in_every_form() {
    let expected = Secrets::parse(HEX).expect("valid").digest_key();
    assert!(expected.is_some());
    let other = "ab".repeat(32);
    for form in [
        (0..32).collect(),
        HEX.into(),
        BASE64.into(),
        format!("{}\n\n", HEX.to_uppercase()).into_bytes(),
        format!("\u{feff}{HEX}\r\n").into_bytes(),
        format!("# new\r{BASE64}\r{other} # old\r").into_bytes(),
        [b"# Latin-1: \xe4\n", HEX.as_bytes()].concat(),
    ] {
        assert_eq!(digest_key(&form).ok(), expected, "{}", form.escape_ascii());
    }
}

#[test]
fn binary_secret_is_not_trimmed() {
    let mut secret = [0x80; 32];
    (secret[0], secret[31]) = (b' ', b'\n');
    assert_eq!(digest_key(&secret).ok(), Secrets::new([secret]).expect("valid").digest_key());
}

#[test]
fn line_breaks_do_not_change_the_key_of_other_text() {
    let key = |text: &str| digest_key(text.as_bytes()).expect("valid");
    let expected = key("a phrase # of\ntwo lines");
    for form in
        ["a phrase # of\ntwo lines\n", "\u{feff}a phrase # of \r\n\r\ntwo lines\r\n", "a phrase # of\rtwo lines"]
    {
        assert_eq!(key(form), expected, "{form:?}");
    }
    assert_ne!(key("a phrase # in\ntwo lines"), expected);
}

#[test]
fn damaged_secrets_are_rejected() {
    for text in [format!("\"{HEX}\""), format!("{HEX}\u{1a}"), format!("{}\n{HEX}", &HEX[1..]), "0".repeat(64)] {
        assert!(matches!(digest_key(text.as_bytes()), Err(DigestSecretError::List(_))), "{text:?}");
    }
    for encode in [u16::to_le_bytes, u16::to_be_bytes] {
        let utf16: Vec<u8> = format!("\u{feff}{HEX}\r\n").encode_utf16().flat_map(encode).collect();
        assert!(matches!(digest_key(&utf16), Err(DigestSecretError::Utf16)));
    }
}

#[test]
fn length_is_from_16_to_1024_bytes() {
    for (length, is_valid) in [(0, false), (15, false), (16, true), (1024, true), (1025, false)] {
        for byte in [b'x', 0x80] {
            assert_eq!(digest_key(&vec![byte; length]).is_ok(), is_valid, "{length} bytes of {byte}");
        }
    }
}
