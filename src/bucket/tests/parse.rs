//! Quotas as text.

use std::time::Duration;

use proptest::{prelude::*, test_runner::RngSeed};

use super::{config, quotas};
use crate::bucket::{ParseQuotaError, Quota, QuotaError};

#[test]
fn common_forms_of_a_quota_are_parsed() {
    for (text, quota) in [
        ("100/s", Quota::per_second(100)),
        ("5/m", Quota::per_minute(5)),
        ("1/h burst 3", Quota::per_hour(1).burst(3)),
        ("50/1d", Quota::per_day(50)),
        ("7/10s", Quota::new(7, Duration::from_secs(10)).unwrap()),
        ("1/250ms", Quota::every(Duration::from_millis(250))),
        ("100/s refuse all", Quota::per_second(100).refuse_all()),
    ] {
        assert_eq!(text.parse(), Ok(quota), "{text}");
    }
}

#[test]
fn spellings_of_other_tools_are_parsed() {
    for (expected, texts) in [
        ("100/m", &["100/min", "100 per minute", "100 PER MINUTE", "100r/m", "100 rpm", "100 requests a minute"][..]),
        ("100/s", &["100r/s", "100 req/sec", "100 / S", "100rps", "100 QPS", "100.0/second", "0100/s", "100/1000MS"]),
        ("5/s", &["5/s\n", "5/s\r\n", " \t5/s ", "\u{feff}5/s", "5\u{a0}/\u{a0}s"]),
        ("100/d", &["100/day", "100/24 hours", "100 per 1 Day", "100/D"]),
        ("1/7d", &["1/week", "1/w", "1 every 7 days"]),
        ("10000/d", &["10k/day", "10 K/d", "10,000/d", "10_000/d", "10 000/d", "10'000/d", "1e4/d", "10,000.00/d"]),
        ("2500000/d", &["2.5M/d", "2.5 million per day", "2.500.000/d", "2,500k/d", "2\u{202f}500\u{202f}000/d"]),
        ("1000000 per fixed month", &["1e+06 per fixed month", "1.00E+6 per fixed month"]),
        ("1234000/d burst 2500000", &["1.234e+06/d burst 2.5e+06"]),
        ("7/90m", &["7/1.5h", "7/1h30m", "7 in 1 hour 30 mins", "7 per 5,400 seconds"]),
        ("1/125ms", &["1/0.125s", "1/125000µs"]),
        ("100/s burst 50", &["100/s, burst 50", "100r/s burst=50", "100/s (Burst: 50)", "100/s with a burst of 50"]),
        ("1/h burst 2000 refuse all", &["1/hr; burst 2k, REFUSE ALL", "1 an hour  burst 2,000, refuse_all\n"]),
    ] {
        for text in texts {
            assert_eq!(text.parse::<Quota>().map(|quota| quota.to_string()).as_deref(), Ok(expected), "{text:?}");
        }
    }
}

#[test]
fn error_for_ambiguous_text_names_the_cause() {
    for (cause, texts) in [
        ("minutes or months", &["100/M", "100 per 5M", "100/1h 30M"][..]),
        ("decimals or thousands", &["1.000/s", "1.500k/d", "5/1.000s", "5/s burst 1.000"]),
        ("groups of three digits", &["1,5/s", "0,500/s", "10 20/s", "1,000 000/d", "1.000,5/s", "1234,567/d"]),
        ("whole numbers", &["1.5/s", "0.5/s", "5/s burst 2.5"]),
        ("1000/30d", &["100/month", "100/3 mo"]),
        ("1000/365d", &["1/y", "100 per year"]),
    ] {
        for text in texts {
            let error = text.parse::<Quota>().unwrap_err();
            assert!(matches!(error, ParseQuotaError::Ambiguous { .. }) && error.to_string().contains(cause), "{error}");
        }
    }
}

#[test]
fn error_quotes_the_part_that_cannot_be_read() {
    for (text, unread) in [
        ("3 tries per sliding 10m", "tries per sliding 10m"),
        ("\u{feff}3 per glidng 10m\n", "glidng 10m"),
        ("3 per sliding 10 moons", "moons"),
        ("5 per fixed month from 2027-01-31T12:00:00 CET", "CET"),
        ("5 per fixed month from 2027-01-31 12:00:00 +0100 CET", "CET"),
        ("5 per fixed month from 2027-02-29", "29"),
        ("5 per calendar month from day one", "one"),
        ("1/1m 1h burst 5", "1m 1h burst 5"),
        ("1/s burst 1e-06", "1e-06"),
    ] {
        let error = text.parse::<Quota>().unwrap_err().to_string();
        assert!(error.contains(&format!("(cannot read {unread:?})")), "{error}");
    }
    for text in ["fast", "100", "1e+99/s", "100/M burst 5"] {
        let error = text.parse::<Quota>().unwrap_err().to_string();
        assert!(!error.contains("cannot read"), "{error}");
    }
}

#[test]
fn error_for_zero_explains_refuse_all() {
    for text in ["0/d", "0 per minute", "5/s burst 0", "0/d refuse all"] {
        let error = text.parse::<Quota>().unwrap_err().to_string();
        assert!(error.contains("as in \"1/d refuse all\""), "{error}");
    }
}

#[test]
fn long_text_is_rejected_without_being_repeated() {
    assert_eq!(format!("{:256}", "5/s").parse(), Ok(Quota::per_second(5)));
    let error = format!("{:257}", "5/s").parse::<Quota>().unwrap_err();
    assert_eq!(error.to_string(), "quota is 257 bytes long, must be at most 256");
}

#[test]
fn error_for_malformed_text_names_the_expected_form() {
    for text in [
        "",
        "100",
        "/s",
        "100/",
        "100/10",
        "-1/s",
        "+1/s",
        "1/s burst",
        "1/s burst x",
        "1/s,2",
        "100-M",
        "1/s 2/m",
        "10/s; 100/h",
        "1/1m 1h",
        "1/mss",
        "1/s (burst 5",
        "1/s with",
        "1/s refuse",
        "1/0.5ns",
        "100 apples/s",
    ] {
        let error = text.parse::<Quota>().unwrap_err();
        assert_eq!(error, ParseQuotaError::Form { text: text.into() });
        assert!(error.to_string().contains("COUNT/PERIOD"), "{error}");
    }
}

#[test]
fn error_for_an_out_of_range_quota_names_the_reason() {
    let error = "0/s".parse::<Quota>().unwrap_err();
    assert_eq!(
        error,
        ParseQuotaError::Quota {
            text: "0/s".into(),
            source: QuotaError::TooSlow { count: 0, period: Duration::from_secs(1) }
        }
    );
    for text in ["1/0s", "1000001/s", "1/31d", "1/s burst 0", "1/s burst 4294967296", "1/99999999999999d"] {
        assert!(matches!(text.parse::<Quota>(), Err(ParseQuotaError::Quota { .. })), "{text}");
    }
    // This count does not fit into a `u64`.
    assert!("99999999999999999999/s".parse::<Quota>().is_err());
}

/// Generates text from the parts of quotas, which gets further into the parser than random characters do.
fn near_quotas() -> impl Strategy<Value = String> {
    let number = "[0-9]{1,4}|[0-9]{1,21}([.,_ ’][0-9]{1,21}){0,3}(k|M|e[0-9]{1,3})?";
    let text = format!("({number})( ?r)?(/| per )(({number})? ?(w|d|h|M|min|s|µs|ns)){{1,2}}(,? burst ({number}))?");
    (proptest::string::string_regex(&text).unwrap(), any::<prop::sample::Index>(), "\\PC?").prop_map(
        |(text, at, extra)| {
            let mut chars: Vec<char> = text.chars().collect();
            let at = at.index(chars.len() + 1);
            chars.splice(at..at, extra.chars());
            chars.into_iter().collect()
        },
    )
}

/// Returns a configuration with a fixed seed. `PROPTEST_RNG_SEED` selects another one.
fn seeded() -> ProptestConfig {
    let config = ProptestConfig { cases: 4_096, ..config() };
    match config.rng_seed {
        RngSeed::Random => ProptestConfig { rng_seed: RngSeed::Fixed(1), ..config },
        RngSeed::Fixed(_) => config,
    }
}

proptest! {
    #![proptest_config(seeded())]

    #[test]
    fn formatted_quota_parses_back(quota in quotas(), refuses: bool) {
        let quota = if refuses { quota.refuse_all() } else { quota };
        prop_assert_eq!(quota.to_string().parse(), Ok(quota));
    }

    #[test]
    #[ignore = "takes seconds"]
    fn any_text_gives_an_error_or_a_quota_that_parses_back(text in prop_oneof![1 => "\\PC*", 4 => near_quotas()]) {
        if let Ok(quota) = text.parse::<Quota>() {
            prop_assert_eq!(quota.to_string().parse(), Ok(quota));
        }
    }
}
