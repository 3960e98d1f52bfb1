//! Parsers for setting values. The caller prefixes each error with the setting's name.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use claimlock_client::internal::pem;

use super::LogFormat;
use crate::text_file;

pub fn string(text: &str) -> Result<String, String> {
    Ok(text.to_owned())
}

pub fn path(text: &str) -> Result<PathBuf, String> {
    Ok(text.into())
}

pub(super) fn file_contents(path: &str) -> Result<Vec<u8>, String> {
    let bytes = text_file::read(path).map_err(|error| format!("cannot read {path}: {error}"))?;
    pem::decode(&bytes).map_err(|problem| format!("{path}: {problem}"))
}

pub fn certificate_pem(path: &str) -> Result<Vec<u8>, String> {
    let text = file_contents(path)?;
    pem::certificates(&text).map_err(|problem| format!("{path}: {problem}"))?;
    Ok(text)
}

pub fn key_pem(path: &str) -> Result<Vec<u8>, String> {
    let text = file_contents(path)?;
    pem::private_key(&text).map_err(|problem| format!("{path}: {problem}"))?;
    Ok(text)
}

/// `localhost` is the only host name, because any other could resolve to several addresses.
pub fn address(text: &str) -> Result<SocketAddr, String> {
    let numeric = match text.split_once(':') {
        Some((host, port)) if host.eq_ignore_ascii_case("localhost") => format!("127.0.0.1:{port}"),
        _ => text.to_owned(),
    };
    numeric.parse().map_err(|_| {
        format!("{text:?} is not IP:PORT; use the form 127.0.0.1:7420, 0.0.0.0:7420 or [::]:7420")
    })
}

pub fn boolean(text: &str) -> Result<bool, String> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" | "1" => Ok(true),
        "false" | "no" | "off" | "0" => Ok(false),
        _ => Err(format!("{text:?} is not one of true, false")),
    }
}

/// Whether clients need a certificate.
pub fn client_auth(text: &str) -> Result<bool, String> {
    one_of(text, &[("require", true), ("optional", false)])
}

pub fn log_format(text: &str) -> Result<LogFormat, String> {
    one_of(
        text,
        &[("text", LogFormat::Text), ("json", LogFormat::Json)],
    )
}

pub fn one_of<T: Copy>(text: &str, choices: &[(&str, T)]) -> Result<T, String> {
    match choices
        .iter()
        .find(|(word, _)| word.eq_ignore_ascii_case(text))
    {
        Some((_, value)) => Ok(*value),
        None => {
            let words: Vec<_> = choices.iter().map(|(word, _)| *word).collect();
            Err(format!("{text:?} is not one of {}", words.join(", ")))
        }
    }
}

/// Parses a duration within an inclusive range.
pub fn duration(low: &str, high: &str) -> impl Fn(&str) -> Result<Duration, String> {
    move |text| within(text, low, high, any_duration)
}

/// Like [`duration`], but zero means `None`.
pub fn duration_or_none(
    low: &str,
    high: &str,
) -> impl Fn(&str) -> Result<Option<Duration>, String> {
    move |text| match any_duration(text)? {
        Duration::ZERO => Ok(None),
        _ => duration(low, high)(text)
            .map(Some)
            .map_err(|problem| format!("{problem}, or 0s")),
    }
}

/// A duration with its unit.
///
/// # Errors
///
/// If `text` is not a duration.
pub fn any_duration(text: &str) -> Result<Duration, String> {
    humantime::parse_duration(text).map_err(|_| {
        format!("{text:?} is not a duration; use a number and a unit, such as 500ms, 10s, 5m, 24h or 30d")
    })
}

/// A number of bytes, with or without a unit.
///
/// # Errors
///
/// If `text` is not a size.
pub fn any_size(text: &str) -> Result<usize, String> {
    let size = text.parse::<bytesize::ByteSize>().ok();
    let bytes = size.and_then(|size| usize::try_from(size.as_u64()).ok());
    bytes.ok_or_else(|| format!("{text:?} is not a size; use the form 1048576, 512KiB or 1MiB"))
}

/// A number of bytes, with or without a unit, within limits.
pub fn size(low: &str, high: &str) -> impl Fn(&str) -> Result<usize, String> {
    move |text| within(text, low, high, any_size)
}

pub fn count(low: &str, high: &str) -> impl Fn(&str) -> Result<u32, String> {
    move |text| {
        within(text, low, high, |text| {
            text.parse::<u32>()
                .map_err(|_| format!("{text:?} is not a whole number"))
        })
    }
}

/// Limits are text, so that the error and the help name them as a user would write them.
fn within<T: PartialOrd>(
    text: &str,
    low: &str,
    high: &str,
    parse: impl Fn(&str) -> Result<T, String>,
) -> Result<T, String> {
    let value = parse(text)?;
    if parse(low)? <= value && value <= parse(high)? {
        Ok(value)
    } else {
        Err(format!(
            "{text:?} is out of range; expected {low} to {high}"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn assert_error_names<T: std::fmt::Debug>(result: Result<T, String>, names: &[&str]) {
        let error = result.unwrap_err();
        for name in names {
            assert!(error.contains(name), "no {name:?} in: {error}");
        }
    }

    #[test]
    fn durations_need_unit_and_range() {
        let parse = duration("10ms", "60s");
        assert_eq!(parse("10ms"), Ok(Duration::from_millis(10)));
        assert_eq!(parse("1m"), Ok(Duration::from_secs(60)));
        for text in ["5", "-5s", "99999999999999999999y"] {
            assert_error_names(parse(text), &[text, "duration"]);
        }
        for text in ["9ms", "61s"] {
            assert_error_names(parse(text), &[text, "10ms", "60s"]);
        }
    }

    #[test]
    fn optional_duration_is_none_at_zero() {
        let parse = duration_or_none("1s", "30d");
        for zero in ["0s", "0ms", "0"] {
            assert_eq!(parse(zero), Ok(None), "{zero}");
        }
        assert_eq!(parse("1s"), Ok(Some(Duration::from_secs(1))));
        for text in ["999ms", "31d"] {
            assert_error_names(parse(text), &[text, "1s", "30d", "0s"]);
        }
        assert_error_names(parse("5"), &["duration"]);
    }

    #[test]
    fn sizes_are_bytes_with_or_without_a_unit() {
        let parse = size("0", "64MiB");
        assert_eq!(parse("0"), Ok(0));
        assert_eq!(parse("1048577"), Ok((1 << 20) + 1));
        assert_eq!(parse("1MiB"), Ok(1 << 20));
        assert_eq!(parse("32KiB"), Ok(32 << 10));
        assert_eq!(parse("64MiB"), Ok(64 << 20));
        assert!(parse("65MiB").unwrap_err().contains("64MiB"));
        assert!(parse("-1").unwrap_err().contains("size"));
        assert!(parse("big").unwrap_err().contains("size"));
    }

    #[test]
    fn counts_are_whole_numbers_within_their_limits() {
        let parse = count("1", "64");
        assert_eq!((parse("1"), parse("64")), (Ok(1), Ok(64)));
        for text in ["0", "65"] {
            assert!(parse(text).unwrap_err().contains("64"));
        }
        for text in ["", "4.5", "four", "-1"] {
            let error = parse(text).unwrap_err();
            assert!(error.contains(text) && !error.contains("64"), "{error}");
        }
    }

    #[test]
    fn an_address_is_an_ip_address_and_a_port() {
        assert!(address("[::]:0").is_ok());
        assert_eq!(address("localhost:7420"), address("127.0.0.1:7420"));
        for text in [
            "example.com:7420",
            "7420",
            ":7420",
            "127.0.0.1",
            "::1:7420:",
            "1.2.3.4:70000",
        ] {
            assert!(address(text).unwrap_err().contains("IP:PORT"), "{text}");
        }
    }

    #[test]
    fn words_are_taken_from_their_list_only() {
        assert_error_names(log_format("xml"), &["text", "json"]);
        assert_eq!(log_format("json"), Ok(LogFormat::Json));
        assert_eq!(log_format("JSON"), Ok(LogFormat::Json));
    }
}
