//! Builds the bytes of a request.

use super::case::{DirectClaim, Form, Send};
use super::text::Names;
use super::wire::Request;
use crate::failed::Result;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use std::net::SocketAddr;

pub(super) struct Content {
    pub(super) bytes: Vec<u8>,
    media_type: Option<String>,
}

impl Content {
    pub(super) fn is_json(&self) -> bool {
        self.media_type.as_deref() == Some(JSON)
    }
}

const JSON: &str = "application/json";
const BYTES: &str = "application/octet-stream";

struct BodySpec<'a> {
    form: Option<&'a Form>,
    json: Option<&'a Value>,
    text: Option<&'a str>,
    fill: Option<usize>,
    json_fill: Option<usize>,
}

impl BodySpec<'_> {
    fn content(&self, names: Names) -> Result<Content> {
        let (bytes, media_type) = match self {
            Self {
                form: Some(form), ..
            } => return Ok(form.content()),
            Self {
                fill: Some(length), ..
            } => (pattern(*length), BYTES),
            Self {
                json_fill: Some(length),
                ..
            } => (json_of(*length), JSON),
            Self {
                text: Some(text), ..
            } => (names.fill(text)?.into_bytes(), JSON),
            Self {
                json: Some(value), ..
            } => (names.fill_json(value)?.to_string().into_bytes(), JSON),
            _ => (br#"{"item":"tea","amount":3}"#.to_vec(), JSON),
        };
        Ok(Content {
            bytes,
            media_type: Some(media_type.to_owned()),
        })
    }
}

impl Form {
    fn content(&self) -> Content {
        let boundary = &self.boundary;
        let mut bytes = Vec::new();
        for part in &self.parts {
            let name = &part.name;
            let mut head =
                format!("--{boundary}\r\nContent-Disposition: form-data; name=\"{name}\"");
            if let Some(filename) = &part.filename {
                head += &format!("; filename=\"{filename}\"");
            }
            if let Some(media_type) = &part.r#type {
                head += &format!("\r\nContent-Type: {media_type}");
            }
            bytes.extend(format!("{head}\r\n\r\n").bytes());
            bytes.extend(pattern(part.fill));
            bytes.extend(format!("{}\r\n", part.text).bytes());
        }
        bytes.extend(format!("--{boundary}--\r\n").bytes());
        Content {
            bytes,
            media_type: Some(format!("multipart/form-data; boundary={boundary}")),
        }
    }

    /// The content fingerprint that orders.md specifies.
    pub(super) fn fingerprint(&self) -> Vec<u8> {
        let mut parts: Vec<_> = self.parts.iter().collect();
        parts.sort_by_key(|part| Sha256::digest(&part.name));
        let mut digest = Sha256::new_with_prefix("multipart/form-data");
        for part in parts {
            let (filename, media_type) = match &part.filename {
                Some(filename) => (&**filename, part.r#type.as_deref().unwrap_or("text/plain")),
                None => ("", ""),
            };
            for text in [&part.name, filename, media_type] {
                digest.update(Sha256::digest(text));
            }
            let content = [&pattern(part.fill), part.text.as_bytes()].concat();
            digest.update(Sha256::digest(content));
        }
        digest.finalize().to_vec()
    }
}

/// Byte i is i mod 251, so adjacent blocks of a power-of-two size differ.
pub(super) fn pattern(length: usize) -> Vec<u8> {
    let mut bytes = Vec::from_iter(0..251).repeat(length.div_ceil(251));
    bytes.truncate(length);
    bytes
}

fn json_of(length: usize) -> Vec<u8> {
    let bare = json!({"amount": 3, "item": ""}).to_string().len();
    let item = "x".repeat(length.saturating_sub(bare));
    json!({"amount": 3, "item": item}).to_string().into_bytes()
}

impl DirectClaim {
    pub(super) fn content(&self, names: Names) -> Result<Content> {
        let spec = BodySpec {
            form: self.form.as_ref(),
            json: self.json.as_ref(),
            text: self.text.as_deref(),
            fill: self.fill,
            json_fill: self.json_fill,
        };
        spec.content(names)
    }
}

impl Send {
    fn content(&self, names: Names) -> Result<Content> {
        let is_read = ["GET", "HEAD"].contains(&self.method.as_str());
        if self.empty || is_read {
            return Ok(Content {
                bytes: Vec::new(),
                media_type: None,
            });
        }
        let spec = BodySpec {
            form: self.form.as_ref(),
            json: self.json.as_ref(),
            text: self.text.as_deref(),
            fill: self.fill,
            json_fill: self.json_fill,
        };
        let mut content = spec.content(names)?;
        if let (Some(last), Some(byte)) = (content.bytes.last_mut(), self.last_byte) {
            *last = byte;
        }
        if let Some(media_type) = &self.r#type {
            content.media_type = Some(media_type.clone());
        }
        Ok(content)
    }

    pub(super) fn request(&self, to: SocketAddr, names: Names) -> Result<Request> {
        let content = self.content(names)?;
        let mut lines = vec![
            format!("{} {} HTTP/1.1", self.method, names.fill(&self.to)?),
            // Instances of one service have the same name, whatever their ports.
            format!("Host: {}", to.ip()),
        ];
        if !self.keeps_connection {
            lines.push("Connection: close".to_owned());
        }
        match &self.keys {
            Some(keys) => {
                for key in keys {
                    lines.push(format!("Idempotency-Key: {}", names.fill(key)?));
                }
            }
            None => lines.push(format!("Idempotency-Key: \"{}\"", names.own(&self.key)?)),
        }
        if let Some(user) = &self.user {
            lines.push(format!("X-User: {}", names.fill(user)?));
        }
        // As an authenticating proxy in front of a gateway would.
        let user = names.fill(self.user.as_deref().unwrap_or("anonymous"))?;
        lines.push(format!("X-Authenticated-User: {user}"));
        if let Some(r#do) = &self.r#do {
            lines.push(format!("X-Do: {}", names.fill(r#do)?));
        }
        for (name, value) in &self.headers {
            lines.push(format!("{name}: {value}"));
        }
        if let Some(media_type) = &content.media_type {
            lines.push(format!("Content-Type: {media_type}"));
        }
        let body = match self.chunked {
            Some(size) => {
                lines.push("Transfer-Encoding: chunked".to_owned());
                chunked(&content.bytes, size)
            }
            None => {
                // An empty POST still has a Content-Length (RFC 9110, section 8.6).
                if self.method != "GET" && self.method != "HEAD" {
                    lines.push(format!("Content-Length: {}", content.bytes.len()));
                }
                content.bytes
            }
        };
        let head = lines.join("\r\n") + "\r\n\r\n";
        Ok(Request {
            head: head.into_bytes(),
            body,
            is_head: self.method == "HEAD",
            stop_after: self.stop_after,
            read: self.read,
        })
    }
}

fn chunked(bytes: &[u8], size: usize) -> Vec<u8> {
    let mut body = Vec::new();
    for chunk in bytes.chunks(size) {
        body.extend_from_slice(format!("{:x}\r\n", chunk.len()).as_bytes());
        body.extend_from_slice(chunk);
        body.extend_from_slice(b"\r\n");
    }
    body.extend_from_slice(b"0\r\n\r\n");
    body
}
