//! Parses PEM files, with errors that say what a file contains instead.

use super::text_file;
use rustls::pki_types::pem::{Error, PemObject as _};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

/// Turns the bytes of a file into the text that the parsers need.
pub fn decode(bytes: &[u8]) -> Result<Vec<u8>, String> {
    let text = text_file::decode(bytes).map_err(|error| match bytes {
        [0x30, 0x81..=0x83, ..] => {
            "the file is binary (DER or PKCS #12), so convert it to PEM with openssl".to_owned()
        }
        _ => error.to_string(),
    });
    text.map(String::into_bytes)
}

/// Returns at least one certificate.
pub fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let error = match CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>() {
        Ok(found) if !found.is_empty() => return Ok(found),
        Ok(_) => Error::NoItemsFound,
        Err(error) => error,
    };
    Err(format!("no PEM certificate found{}", cause(pem, &error)))
}

/// Returns the first private key.
pub fn private_key(pem: &[u8]) -> Result<PrivateKeyDer<'static>, String> {
    PrivateKeyDer::from_pem_slice(pem)
        .map_err(|error| format!("no PEM private key found{}", cause(pem, &error)))
}

/// Never quotes the file, which may contain a key.
fn cause(pem: &[u8], error: &Error) -> &'static str {
    let text = String::from_utf8_lossy(pem);
    if text.trim().is_empty() {
        "; the file is empty"
    } else if text.contains("BEGIN ENCRYPTED") || text.contains("4,ENCRYPTED") {
        "; the file contains a password-protected key, which `openssl pkey` can decrypt"
    } else if !matches!(error, Error::NoItemsFound) {
        "; a PEM block is truncated or malformed"
    } else if text.contains("BEGIN TRUSTED CERTIFICATE") {
        "; the file has OpenSSL's trust format, which `openssl x509` can convert"
    } else if text.contains("PRIVATE KEY-----") {
        "; the file contains a key"
    } else if text.contains("CERTIFICATE-----") {
        "; the file contains a certificate"
    } else {
        ""
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_say_what_the_file_contains() {
        let block = |label| format!("-----BEGIN {label}-----\nAAAA\n-----END {label}-----\n");
        for (file, cause) in [
            (b"\r\n".to_vec(), "empty"),
            (vec![0x30, 0x82, 1, 2], "DER"),
            (block("ENCRYPTED PRIVATE KEY").into(), "password-protected"),
            (block("PRIVATE KEY")[..32].into(), "truncated"),
            (block("TRUSTED CERTIFICATE").into(), "trust format"),
            (block("CERTIFICATE").into(), "contains a certificate"),
        ] {
            let error = decode(&file).and_then(|pem| private_key(&pem)).unwrap_err();
            assert!(error.contains(cause), "{error}");
        }
        let error = certificates(block("PRIVATE KEY").as_bytes()).unwrap_err();
        assert!(error.contains("contains a key"), "{error}");
    }
}
