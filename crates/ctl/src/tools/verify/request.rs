//! The user's request and its variants. Values are parsed here because clap would echo secrets.

use bytes::Bytes;
use clap::Args;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderName, HeaderValue, Uri};
use serde_json::Value;

use super::usage;
use crate::Error;
use crate::terminal::input::Input;
use claimlock_common::settings::client::refuse_plaintext;
use claimlock_common::settings::values;

const JSON: &str = "application/json";
const FORM: &str = "application/x-www-form-urlencoded";
/// Includes `Accept-Encoding` because equal bodies can compress to different bytes.
const RESERVED: &str = "content-length transfer-encoding accept-encoding";
const CREDENTIAL_WORDS: &str = "auth cookie jwt key password secret session signature token user";

#[derive(Args)]
pub(super) struct RequestArgs {
    /// The endpoint's http:// or https:// URL
    url: String,

    /// Request method
    #[arg(short = 'X', long, default_value = "POST", value_parser = ["POST", "PUT", "PATCH", "DELETE"])]
    method: String,

    /// JSON body, or @FILE
    #[arg(long, value_name = "BODY", conflicts_with = "data")]
    json: Option<String>,

    /// Any other body, or @FILE; a URL-encoded form unless --header sets Content-Type
    #[arg(short, long, value_name = "BODY")]
    data: Option<String>,

    /// Request header as 'Name: value', or @FILE with one per line; repeatable
    #[arg(short = 'H', long)]
    header: Vec<String>,

    /// Name of the header that carries the idempotency key
    #[arg(long, value_name = "NAME", default_value = "Idempotency-Key")]
    key_header: String,

    /// A second user's credential, which replaces the --header of that name, or @FILE; repeatable
    #[arg(long, value_name = "HEADER")]
    other_user: Vec<String>,

    /// A different valid body, or @FILE [default: the body with an extra field]
    #[arg(long, value_name = "BODY")]
    other_body: Option<String>,

    /// Allow credentials with a non-loopback http:// URL
    #[arg(long, env = "CLAIMLOCK_INSECURE", value_parser = switch)]
    insecure: bool,
}

/// Everything that may be sent. A variant is `None` if it cannot be derived.
pub(super) struct Plan {
    pub(super) method: String,
    pub(super) url: Uri,
    pub(super) key_header: HeaderName,
    pub(super) user: HeaderMap,
    pub(super) other_user: Option<HeaderMap>,
    pub(super) anonymous: Option<HeaderMap>,
    pub(super) body: Bytes,
    pub(super) other_body: Option<Bytes>,
    pub(super) is_other_body_given: bool,
}

impl RequestArgs {
    pub(super) fn parse(self) -> Result<Plan, Error> {
        let url = self.url.parse::<Uri>().ok();
        let url = url.filter(|url| matches!(url.scheme_str(), Some("http" | "https")));
        // `Uri` would treat an invalid port as the default one.
        let url = url.filter(|_| url::Url::parse(&self.url).is_ok());
        let url = url.ok_or_else(|| usage("invalid URL: expected http(s)://HOST[:PORT]/PATH"))?;
        if url.authority().is_some_and(|it| it.as_str().contains('@')) {
            return Err(usage("move the URL's credentials to a --header"));
        }
        let is_free = |name: &HeaderName| {
            !RESERVED
                .split(' ')
                .chain(["host", "content-type"])
                .any(|it| name == it)
        };
        let key_header = self.key_header.parse().ok().filter(is_free);
        let invalid = || usage("invalid --key-header: expected a name such as X-Request-Id");
        let key_header = key_header.ok_or_else(invalid)?;
        let mut user = headers("--header", &self.header, &key_header)?;
        let media_type = HeaderValue::from_static(if self.json.is_some() { JSON } else { FORM });
        let body = self.json.or(self.data).as_deref().map(read).transpose()?;
        if body.is_some() || self.other_body.is_some() {
            user.entry(CONTENT_TYPE).or_insert(media_type);
        }
        let body = body.unwrap_or_default();
        let other_body = self.other_body.as_deref().map(read).transpose()?;
        let value = |it: &Bytes| serde_json::from_slice::<Value>(it).map_err(|_| it.clone());
        if other_body.as_ref().map(value) == Some(value(&body)) {
            return Err(usage("--other-body must differ from the body"));
        }

        let replacements = headers("--other-user", &self.other_user, &key_header)?;
        let mut other_user = user.clone();
        other_user.extend(replacements.clone());
        // Either request would still carry the first user's credential.
        if other_user.keys_len() > user.keys_len() || !replacements.is_empty() && other_user == user
        {
            return Err(usage("--other-user must change the value of a --header"));
        }
        let mut anonymous = user.clone();
        let credentials = user.keys().filter(|name| is_credential(name.as_str()));
        for name in credentials.chain(replacements.keys()) {
            anonymous.remove(name);
        }
        let mut query = url::form_urlencoded::parse(url.query().unwrap_or("").as_bytes());
        let url_has_credential = query.any(|(name, _)| is_credential(&name.to_lowercase()));
        if !self.insecure && (anonymous != user || url_has_credential) {
            refuse_plaintext(&url, "a credential")?;
        }
        Ok(Plan {
            method: self.method,
            other_user: (other_user != user).then_some(other_user),
            anonymous: (anonymous != user && !url_has_credential).then_some(anonymous),
            is_other_body_given: other_body.is_some(),
            other_body: other_body.or_else(|| with_extra_field(&user, &body)),
            url,
            key_header,
            user,
            body,
        })
    }
}

/// As for a setting, an empty variable is unset.
fn switch(text: &str) -> Result<bool, String> {
    Ok(!text.trim().is_empty() && values::boolean(text.trim())?)
}

fn is_credential(name: &str) -> bool {
    name != "user-agent" && CREDENTIAL_WORDS.split(' ').any(|word| name.contains(word))
}

fn read(argument: &str) -> Result<Bytes, Error> {
    match argument.strip_prefix('@').map(str::parse::<Input>) {
        Some(Ok(input)) => input.read().map(Bytes::from),
        None => Ok(argument.to_owned().into()),
    }
}

fn headers(flag: &str, arguments: &[String], key_header: &HeaderName) -> Result<HeaderMap, Error> {
    let invalid = || usage(format!("invalid {flag}: expected 'Name: value'"));
    let mut headers = HeaderMap::new();
    for argument in arguments {
        let text = String::from_utf8(read(argument)?.into()).map_err(|_| invalid())?;
        for line in text.trim().split('\n') {
            let (name, value) = line.split_once(':').ok_or_else(invalid)?;
            let name: HeaderName = name.parse().map_err(|_| invalid())?;
            if name == key_header || RESERVED.split(' ').any(|reserved| name == reserved) {
                return Err(usage(format!("remove {flag} {name}: verify controls it")));
            }
            headers.append(name, value.trim().parse().map_err(|_| invalid())?);
        }
    }
    Ok(headers)
}

/// Splices in a field, because parsing and serializing could change the user's numbers.
fn with_extra_field(headers: &HeaderMap, body: &[u8]) -> Option<Bytes> {
    let content_type = headers.get(CONTENT_TYPE)?.to_str().ok()?.to_lowercase();
    let media_type = content_type.split(';').next()?.trim();
    let body = str::from_utf8(body).ok()?;
    let is_json = media_type == JSON || media_type.ends_with("+json");
    match body.trim_end().strip_suffix('}') {
        _ if body.contains("claimlock_verify") => None,
        Some(open) if is_json => {
            let comma = if open.trim() == "{" { "" } else { "," };
            Some(format!(r#"{open}{comma}"claimlock_verify":"1"}}"#).into())
        }
        None if media_type == FORM => Some(format!("{body}&claimlock_verify=1").into()),
        _ => None,
    }
}
