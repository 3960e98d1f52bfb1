//! Extracts tenants and roles from JWT claims.

use serde::Deserialize;
use serde_json::Value;

/// A claim name, or the path to a nested claim. Dots are not separators, so that names like
/// `kubernetes.io` work.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(
    untagged,
    expecting = "expected a claim name, or a list of names for a nested claim"
)]
pub(in crate::access) enum ClaimPath {
    /// A top-level claim.
    Claim(String),
    /// A nested claim, outermost name first.
    Nested(Vec<String>),
}

impl ClaimPath {
    fn find<'a>(&self, claims: &'a Value) -> &'a Value {
        match self {
            Self::Claim(name) => &claims[name],
            Self::Nested(names) => names.iter().fold(claims, |value, name| &value[name]),
        }
    }

    pub(super) fn is_list(&self, claims: &Value) -> bool {
        self.find(claims).is_array()
    }

    /// The claim's values: a single string, or the strings in an array.
    pub(super) fn names<'a>(&self, claims: &'a Value) -> Vec<&'a str> {
        match self.find(claims) {
            Value::Array(names) => names.iter().filter_map(Value::as_str).collect(),
            value => value.as_str().into_iter().collect(),
        }
    }

    /// The claim's values split on whitespace, as for `scope` (RFC 8693, section 4.2).
    pub(super) fn words<'a>(&self, claims: &'a Value) -> Vec<&'a str> {
        let names = self.names(claims).into_iter();
        names.flat_map(str::split_ascii_whitespace).collect()
    }
}

/// Translates an issuer's claim values to tenant or role names, as `(value, name)` pairs. A value
/// that ends in `*` matches a prefix, and the name `*` stands for the text after that prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::access) struct ClaimMap(pub(in crate::access) Vec<(String, String)>);

impl ClaimMap {
    /// The distinct names of all matching pairs. Values without a match are dropped.
    pub(super) fn translate<'a>(&'a self, values: &[&'a str]) -> Vec<&'a str> {
        let mut names = Vec::new();
        for (pattern, name) in &self.0 {
            names.extend(values.iter().filter_map(|value| {
                let rest = match pattern.strip_suffix('*') {
                    Some(prefix) => value.strip_prefix(prefix),
                    None => (pattern == value).then_some(""),
                }?;
                Some(if name == "*" { rest } else { name.as_str() })
            }));
        }
        names.sort_unstable();
        names.dedup();
        names
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn claim_is_found_by_name_or_path() {
        let claims = json!({
            "kubernetes.io": {"namespace": "shop"},
            "kubernetes": {"io": "wrong"},
            "tenants": ["shop", 7, "bank"],
            "scope": "read  claim",
            "number": 7,
        });
        let claim = |name: &str| ClaimPath::Claim(name.to_owned());
        let inside =
            |names: &[&str]| ClaimPath::Nested(names.iter().map(ToString::to_string).collect());
        for (path, names, words) in [
            (
                inside(&["kubernetes.io", "namespace"]),
                vec!["shop"],
                vec!["shop"],
            ),
            (claim("tenants"), vec!["shop", "bank"], vec!["shop", "bank"]),
            (claim("scope"), vec!["read  claim"], vec!["read", "claim"]),
            (claim("number"), vec![], vec![]),
            (claim("kubernetes.io"), vec![], vec![]),
            (inside(&["scope", "read"]), vec![], vec![]),
            (inside(&["tenants", "0"]), vec![], vec![]),
            (claim("none"), vec![], vec![]),
        ] {
            assert_eq!(path.names(&claims), names, "{path:?}");
            assert_eq!(path.words(&claims), words, "{path:?}");
        }
    }
}
