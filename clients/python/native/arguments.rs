//! Reads Python's requests into messages. The server validates their values.

use claimlock_client::proto::{self, claim_request::Request as Fingerprint};
use claimlock_client::{Lock, Request, Settings, TlsFiles};
use pyo3::exceptions::{PyOverflowError, PyTypeError, PyValueError};
use pyo3::intern;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDelta, PyFloat, PyMemoryView, PyString};
use std::path::PathBuf;
use std::time::Duration;

/// In seconds. Effectively infinite, but small enough not to overflow any clock.
const FOREVER: f64 = 10.0 * 365.0 * 24.0 * 3600.0;

/// A `str`, UTF-8 `bytes`, or `None` for the empty string.
pub struct Text(pub String);

impl FromPyObject<'_, '_> for Text {
    type Error = PyErr;

    fn extract(value: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
        if value.is_none() {
            Ok(Self(String::new()))
        } else if value.is_instance_of::<PyBytes>() {
            PyString::from_encoded_object(&value, None, None)?
                .extract()
                .map(Self)
        } else {
            value
                .extract()
                .map(Self)
                .map_err(|error| match value.is_instance_of::<PyString>() {
                    true => {
                        PyValueError::new_err(format!("{:?} cannot be encoded as UTF-8", *value))
                    }
                    false => error,
                })
        }
    }
}

/// A number of seconds or a `timedelta`.
#[derive(Clone, Copy)]
pub struct Seconds(f64);

impl FromPyObject<'_, '_> for Seconds {
    type Error = PyErr;

    fn extract(value: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
        let seconds: f64 = match value.extract() {
            Ok(seconds) => seconds,
            Err(_) if value.is_instance_of::<PyDelta>() => {
                value.call_method0("total_seconds")?.extract()?
            }
            Err(_) => value
                .py()
                .get_type::<PyFloat>()
                .call1((value,))?
                .extract()?,
        };
        match seconds.is_nan() {
            true => Err(PyValueError::new_err(
                "duration is NaN: pass seconds or a timedelta",
            )),
            false => Ok(Self(seconds.clamp(-FOREVER, FOREVER))),
        }
    }
}

impl Seconds {
    /// A negative duration keeps its sign, so that the server rejects it.
    pub fn to_wire(self) -> prost_types::Duration {
        let prost_types::Duration { seconds, nanos } =
            claimlock_client::wire(unsigned(self.0.abs()));
        let sign = if self.0 < 0.0 { -1 } else { 1 };
        prost_types::Duration {
            seconds: seconds * i64::from(sign),
            nanos: nanos * sign,
        }
    }

    pub fn unsigned(self) -> Duration {
        unsigned(self.0)
    }
}

pub fn unsigned(seconds: f64) -> Duration {
    Duration::from_secs_f64(seconds.clamp(0.0, FOREVER))
}

/// `None` waits indefinitely.
pub fn wait(seconds: Option<Seconds>) -> Duration {
    seconds.unwrap_or(Seconds(FOREVER)).unsigned()
}

/// `bytes`, a `bytearray`, a `memoryview`, or `None` for no bytes.
pub struct Bytes(pub Vec<u8>);

impl FromPyObject<'_, '_> for Bytes {
    type Error = PyErr;

    fn extract(value: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
        if let Ok(bytes) = value.cast::<PyBytes>() {
            Ok(Self(bytes.as_bytes().to_vec()))
        } else if value.is_none() {
            Ok(Self(Vec::new()))
        } else if let Ok(buffer) = PyMemoryView::from(&value) {
            buffer.call_method0("tobytes")?.extract()
        } else {
            let kind = value.get_type().name()?;
            Err(PyTypeError::new_err(format!("expected bytes, got {kind}")))
        }
    }
}

/// Any object's truth value.
pub struct Flag(pub bool);

impl FromPyObject<'_, '_> for Flag {
    type Error = PyErr;

    fn extract(value: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
        value.is_truthy().map(Self)
    }
}

/// Adds the name of an argument to the error in its value.
fn named(py: Python<'_>, name: &str, error: PyErr) -> PyErr {
    let message = format!("invalid {name}: {}", error.value(py));
    if error.is_instance_of::<PyTypeError>(py) {
        PyTypeError::new_err(message)
    } else if error.is_instance_of::<PyValueError>(py)
        || error.is_instance_of::<PyOverflowError>(py)
    {
        PyValueError::new_err(message)
    } else {
        error
    }
}

/// Reads an attribute.
macro_rules! field {
    ($object:expr, $name:literal, $type:ty) => {{
        let value = $object.getattr(intern!($object.py(), $name))?;
        value
            .extract::<$type>()
            .map_err(|error| named($object.py(), $name, error))?
    }};
}

/// Reads `claimlock.Settings`. Also returns whether to shed load.
pub fn settings(given: &Bound<'_, PyAny>, insecure: bool) -> PyResult<(Settings, TlsFiles, bool)> {
    let settings = Settings {
        endpoint: field!(given, "endpoint", String),
        tenant: field!(given, "tenant", Text).0,
        // Python checks this, because its error names its own arguments.
        allow_empty_tenant: true,
        credential: field!(given, "credential", Option<String>).filter(|it| !it.is_empty()),
        credential_file: field!(given, "credential_file", Option<PathBuf>),
        insecure: Some(insecure),
        call_timeout: field!(given, "call_timeout", Seconds).unsigned(),
        pipeline: field!(given, "pipeline", Flag).0,
        traceparent: field!(given, "traceparent", Option<String>).filter(|it| !it.is_empty()),
        ..Settings::default()
    };
    let certificate = field!(given, "client_cert_file", Option<PathBuf>);
    let files = TlsFiles {
        ca: field!(given, "ca_file", Option<PathBuf>),
        identity: certificate.zip(field!(given, "client_key_file", Option<PathBuf>)),
    };
    Ok((settings, files, field!(given, "load_shedding", Flag).0))
}

/// Also returns whether the client generates the token. `payload` is a field's name and its value.
pub fn claim(
    request: &Bound<'_, PyAny>,
    payload: Option<(String, Bound<'_, PyAny>)>,
) -> PyResult<(Request, bool)> {
    let payload = payload.map(|(name, value)| match value.extract::<Bytes>() {
        Ok(Bytes(bytes)) => Ok(match &*name {
            "body" => Fingerprint::Body(bytes.into()),
            "fingerprint" => Fingerprint::Fingerprint(bytes.into()),
            _ => Fingerprint::JsonBody(bytes.into()),
        }),
        Err(error) => Err(named(request.py(), &name, error)),
    });
    let mut message = proto::ClaimRequest {
        tenant: field!(request, "tenant", Text).0,
        scope: field!(request, "scope", Text).0,
        key: field!(request, "key", Text).0,
        operation: field!(request, "operation", Text).0,
        claim_token: field!(request, "token", Text).0,
        holder: field!(request, "holder", Text).0,
        lease: field!(request, "lease", Option<Seconds>).map(Seconds::to_wire),
        retention: field!(request, "retention", Option<Seconds>).map(Seconds::to_wire),
        request: payload.transpose()?,
        ..Default::default()
    };
    message.set_on_lease_over(match field!(request, "on_lease_over", String).as_str() {
        "TAKE_OVER" => proto::LeaseOverPolicy::TakeOver,
        "MARK_UNCERTAIN" => proto::LeaseOverPolicy::MarkUncertain,
        _ => proto::LeaseOverPolicy::Unspecified,
    });
    let is_generated = message.claim_token.is_empty();
    let claim = Request::from(message)
        .wait(wait(field!(request, "wait", Option<Seconds>)))
        .end_on_close(field!(request, "end_on_close", Flag).0);
    // Python filters a response's headers, because its middleware lets the application choose them.
    Ok((claim.replay_credentials(), is_generated))
}

/// Also returns whether the client generates the token.
pub fn lock(request: &Bound<'_, PyAny>) -> PyResult<(Lock, bool)> {
    let lease = field!(request, "lease", Option<Seconds>);
    let mut message = proto::AcquireLockRequest {
        tenant: field!(request, "tenant", Text).0,
        resource: field!(request, "resource", Text).0,
        lock_token: field!(request, "token", Text).0,
        holder: field!(request, "holder", Text).0,
        lease: lease.map(Seconds::to_wire),
        max_holders: field!(request, "max_holders", Option<i32>).unwrap_or_default(),
        hold_at_least: field!(request, "hold_at_least", Option<Seconds>).map(Seconds::to_wire),
        lock_delay: field!(request, "lock_delay", Option<Seconds>).map(Seconds::to_wire),
        ..Default::default()
    };
    message.set_mode(match field!(request, "mode", String).as_str() {
        "SHARED" => proto::LockMode::Shared,
        _ => proto::LockMode::Exclusive,
    });
    let is_generated = message.lock_token.is_empty();
    let mut lock = Lock::from(message)
        .standby(field!(request, "standby", Flag).0)
        .end_on_close(field!(request, "end_on_close", Flag).0);
    if !field!(request, "renew", Flag).0
        && let Some(lease) = lease.filter(|lease| lease.0 >= 0.0)
    {
        lock = lock.fixed_lease(lease.unsigned());
    }
    Ok((lock, is_generated))
}

pub fn response(response: &Bound<'_, PyAny>) -> PyResult<proto::StoredResponse> {
    let mut headers = Vec::new();
    for header in response.getattr("headers")?.try_iter()? {
        let [name, value] = header?.extract::<[Bound<'_, PyAny>; 2]>()?;
        headers.push(proto::Header {
            name: name.extract::<Text>()?.0,
            value: value.extract::<Bytes>()?.0.into(),
        });
    }
    Ok(proto::StoredResponse {
        status: field!(response, "status", Option<i32>).unwrap_or_default(),
        headers,
        body: field!(response, "body", Bytes).0.into(),
    })
}
