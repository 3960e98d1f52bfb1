//! Formats the driver's errors.

use rustls::CertificateError;
use std::error::Error as _;
use tokio_postgres::Error;

/// Formats an error with its source chain. The server's doctor, migrations and group commit
/// match on substrings of the result.
pub fn describe(error: &Error) -> String {
    if let Some(error) = error.as_db_error() {
        return format!("{} (SQLSTATE {})", error.message(), error.code().code());
    }
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(error) = source {
        if is_name_mismatch(error) {
            return "postgresql TLS certificate does not match the host name in ledger-url"
                .to_owned();
        }
        text = format!("{text}: {error}");
        source = error.source();
    }
    text
}

/// The rustls message for this error contains host names, which must not be logged.
fn is_name_mismatch(error: &(dyn std::error::Error + 'static)) -> bool {
    let inner = error
        .downcast_ref::<std::io::Error>()
        .and_then(std::io::Error::get_ref);
    let of_tls = match inner {
        Some(inner) => inner.downcast_ref::<rustls::Error>(),
        None => error.downcast_ref::<rustls::Error>(),
    };
    matches!(
        of_tls,
        Some(rustls::Error::InvalidCertificate(
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. }
        ))
    )
}
