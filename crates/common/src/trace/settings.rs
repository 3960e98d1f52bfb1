//! Parses the `OTEL_*` variables as the OpenTelemetry specification describes.
//!
//! An empty variable is unset, names of choices are case-insensitive, and an invalid value is
//! reported and then treated as unset. The OpenTelemetry libraries do this only in part.

use http::{HeaderName, HeaderValue, Uri};
use percent_encoding::percent_decode_str;
use std::path::PathBuf;
use std::time::Duration;

const EXPORTER: &str = "OTEL_TRACES_EXPORTER";
/// The largest number that a variable may hold. Also stands in for "no timeout".
const MAX_NUMBER: u32 = i32::MAX.cast_unsigned();

/// Trace export settings. Not `Debug`, because the headers hold credentials.
pub(crate) struct TraceSettings {
    /// Whether an endpoint or the exporter is set, and export is not turned off.
    pub(crate) is_enabled: bool,
    /// OTLP over gRPC; over HTTP otherwise.
    pub(crate) grpc: bool,
    /// The full URL, with a lowercase scheme.
    pub(crate) endpoint: Option<String>,
    pub(crate) headers: Vec<(HeaderName, HeaderValue)>,
    pub(crate) gzip: bool,
    /// Per batch.
    pub(crate) timeout: Duration,
    pub(crate) ca_file: Option<PathBuf>,
    /// The client certificate and its key.
    pub(crate) identity_files: Option<(PathBuf, PathBuf)>,
    /// Whether a span follows its parent's sampling decision, so that `ratio` applies only to roots.
    pub(crate) parent_based: bool,
    pub(crate) ratio: f64,
    pub(crate) schedule_delay: Duration,
    pub(crate) max_queue_size: usize,
    pub(crate) max_batch_size: usize,
    pub(crate) max_attributes: u32,
    pub(crate) max_links: u32,
    /// Resource attributes. Later entries override earlier ones.
    pub(crate) resource: Vec<(String, String)>,
    /// The name of each invalid variable, and advice. Values may be secrets and are omitted.
    pub(crate) warnings: Vec<(String, &'static str)>,
}

impl TraceSettings {
    /// Reads the settings. `variable` looks up an environment variable.
    pub(crate) fn read(variable: &dyn Fn(&str) -> Option<String>) -> Self {
        let mut env = Reader {
            variable,
            warnings: Vec::new(),
        };
        let is_off = env.boolean(&["OTEL_SDK_DISABLED"]) || !env.exports_otlp();
        let protocols = [("grpc", true), ("http/protobuf", false)];
        let advice = "expected grpc or http/protobuf; ignored";
        let grpc = env.choice(&otlp("PROTOCOL"), advice, &protocols) == Some(true);
        let is_chosen = env.list(EXPORTER).iter().any(|item| item == "otlp");
        let default = match grpc {
            true => "http://localhost:4317",
            false => "http://localhost:4318/v1/traces",
        };
        let endpoint = (env.endpoint(grpc)).or(is_chosen.then(|| default.to_owned()));
        let compressions = [("gzip", true), ("none", false)];
        let advice = "expected gzip or none; ignored";
        let gzip = env.choice(&otlp("COMPRESSION"), advice, &compressions) == Some(true);
        let (parent_based, ratio) = env.sampler();
        env.check_propagators();
        let timeout = env.timeout(&otlp("TIMEOUT"), 10_000);
        let attribute_limits = [
            "OTEL_SPAN_ATTRIBUTE_COUNT_LIMIT",
            "OTEL_ATTRIBUTE_COUNT_LIMIT",
        ];
        let mut settings = Self {
            is_enabled: !is_off && endpoint.is_some(),
            grpc,
            endpoint,
            headers: env.pairs(&otlp("HEADERS"), |name, value| {
                Some((name.parse().ok()?, value.parse().ok()?))
            }),
            gzip,
            timeout: timeout.min(env.timeout(&["OTEL_BSP_EXPORT_TIMEOUT"], 30_000)),
            ca_file: env.text(&otlp("CERTIFICATE")).map(PathBuf::from),
            identity_files: env.identity_files(),
            parent_based,
            ratio,
            // The batch processor would spin without any delay.
            schedule_delay: millis(env.number(&["OTEL_BSP_SCHEDULE_DELAY"], 5000).max(1)),
            max_queue_size: env.size("OTEL_BSP_MAX_QUEUE_SIZE", 2048),
            max_batch_size: env.size("OTEL_BSP_MAX_EXPORT_BATCH_SIZE", 512),
            max_attributes: env.number(&attribute_limits, 128),
            max_links: env.number(&["OTEL_SPAN_LINK_COUNT_LIMIT"], 128),
            resource: env.resource(),
            warnings: Vec::new(),
        };
        // The variables are then probably meant for another program.
        if !is_chosen && env.text(&otlp("ENDPOINT")).is_none() {
            env.warnings.clear();
        }
        env.check_other_signals();
        settings.warnings = env.warnings;
        settings
    }

    pub(crate) fn uses_tls(&self) -> bool {
        let endpoint = self.endpoint.as_deref();
        endpoint.is_some_and(|url| url.starts_with("https://"))
    }
}

/// The trace-specific and the general name of an exporter variable, in order of precedence.
fn otlp(name: &str) -> [String; 2] {
    ["TRACES_", ""].map(|signal| format!("OTEL_EXPORTER_OTLP_{signal}{name}"))
}

fn millis(millis: u32) -> Duration {
    Duration::from_millis(millis.into())
}

fn number(text: &str) -> Option<u32> {
    text.parse().ok().filter(|number| *number <= MAX_NUMBER)
}

/// Validates an endpoint. `default_scheme` applies if it has none.
fn url(text: &str, default_scheme: Option<&str>) -> Option<String> {
    let (scheme, rest) = text.split_once("://").or(default_scheme.zip(Some(text)))?;
    let url = format!("{}://{rest}", scheme.to_ascii_lowercase());
    let is_valid = match url.split_once("://")? {
        ("http" | "https", _) => url.parse::<Uri>().is_ok(),
        // Only the gRPC client supports Unix sockets.
        ("unix", _) => default_scheme.is_some(),
        _ => false,
    };
    is_valid.then_some(url)
}

struct Reader<'a> {
    variable: &'a dyn Fn(&str) -> Option<String>,
    warnings: Vec<(String, &'static str)>,
}

impl Reader<'_> {
    fn warn(&mut self, name: &str, advice: &'static str) {
        self.warnings.push((name.to_owned(), advice));
    }

    fn get(&self, name: &str) -> Option<String> {
        let value = (self.variable)(name)?;
        Some(value.trim().to_owned()).filter(|value| !value.is_empty())
    }

    fn text(&self, names: &[impl AsRef<str>]) -> Option<String> {
        names.iter().find_map(|name| self.get(name.as_ref()))
    }

    /// The first valid value among `names`. Warns about invalid ones before it.
    fn first<T>(
        &mut self,
        names: &[impl AsRef<str>],
        advice: &'static str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Option<T> {
        names.iter().map(AsRef::as_ref).find_map(|name| {
            let parsed = parse(&self.get(name)?);
            if parsed.is_none() {
                self.warn(name, advice);
            }
            parsed
        })
    }

    fn choice<T: Copy>(
        &mut self,
        names: &[impl AsRef<str>],
        advice: &'static str,
        choices: &[(&str, T)],
    ) -> Option<T> {
        self.first(names, advice, |text| {
            let found = choices
                .iter()
                .find(|(name, _)| name.eq_ignore_ascii_case(text));
            found.map(|(_, value)| *value)
        })
    }

    /// An invalid value is false, and still overrides the names after it.
    fn boolean(&mut self, names: &[impl AsRef<str>]) -> bool {
        let set = names.iter().find(|name| self.get(name.as_ref()).is_some());
        let advice = "expected true or false; using false";
        self.choice(set.as_slice(), advice, &[("true", true), ("false", false)]) == Some(true)
    }

    fn number(&mut self, names: &[impl AsRef<str>], default: u32) -> u32 {
        let advice = "expected an integer from 0 to 2147483647, without a unit; ignored";
        self.first(names, advice, number).unwrap_or(default)
    }

    fn size(&mut self, name: &str, default: u32) -> usize {
        let advice = "expected an integer from 1 to 2147483647; ignored";
        let size = self.first(&[name], advice, |text| {
            number(text).filter(|size| *size > 0)
        });
        size.unwrap_or(default) as usize
    }

    fn timeout(&mut self, names: &[impl AsRef<str>], default: u32) -> Duration {
        match self.number(names, default) {
            0 => millis(MAX_NUMBER),
            timeout => millis(timeout),
        }
    }

    /// Parses `name=value,…` with percent-encoded values. Skips invalid entries.
    fn pairs<T>(
        &mut self,
        names: &[impl AsRef<str>],
        parse: impl Fn(&str, &str) -> Option<T>,
    ) -> Vec<T> {
        let mut names = names.iter().map(AsRef::as_ref);
        let Some((name, list)) = names.find_map(|name| Some((name, self.get(name)?))) else {
            return Vec::new();
        };
        let entries = list.split(',').filter(|entry| !entry.trim().is_empty());
        let parsed = entries.map(|entry| {
            let (key, value) = entry.split_once('=')?;
            let key = Some(key.trim()).filter(|key| !key.is_empty())?;
            parse(key, &percent_decode_str(value.trim()).decode_utf8().ok()?)
        });
        let parsed: Vec<_> = parsed.collect();
        if parsed.iter().any(Option::is_none) {
            self.warn(
                name,
                "expected name=value,name=value; invalid entries are ignored",
            );
        }
        parsed.into_iter().flatten().collect()
    }

    /// The lowercase items of a comma-separated list.
    fn list(&self, name: &str) -> Vec<String> {
        let list = self.get(name).unwrap_or_default().to_ascii_lowercase();
        let items = list
            .split(',')
            .map(str::trim)
            .filter(|item| !item.is_empty());
        items.map(str::to_owned).collect()
    }

    /// False if the user chose no exporter or only other standard ones.
    fn exports_otlp(&mut self) -> bool {
        let chosen = self.list(EXPORTER);
        let has = |names: &[&str]| chosen.iter().any(|item| names.contains(&item.as_str()));
        let exports = has(&["otlp"]) || !has(&["none", "zipkin", "jaeger", "console", "logging"]);
        if chosen.iter().any(|item| item != "otlp" && item != "none") {
            let advice = match exports {
                true => "expected otlp or none; using otlp",
                false => "expected otlp or none; trace export is disabled",
            };
            self.warn(EXPORTER, advice);
        }
        exports
    }

    fn check_other_signals(&mut self) {
        let metrics = "ignored: metrics are not pushed; have a collector scrape /metrics";
        let logs = "ignored: logs are not pushed; have a collector read standard error";
        for (signal, built_in, advice) in [
            ("METRICS", "prometheus", metrics),
            ("LOGS", "console", logs),
        ] {
            let exporter = format!("OTEL_{signal}_EXPORTER");
            let endpoint = format!("OTEL_EXPORTER_OTLP_{signal}_ENDPOINT");
            let chosen = self.list(&exporter);
            if chosen.iter().any(|item| item != "none" && item != built_in) {
                self.warn(&exporter, advice);
            } else if chosen.is_empty() && self.get(&endpoint).is_some() {
                self.warn(&endpoint, advice);
            }
        }
    }

    fn check_propagators(&mut self) {
        const NAME: &str = "OTEL_PROPAGATORS";
        let chosen = self.list(NAME);
        if chosen
            .iter()
            .any(|item| item != "tracecontext" && item != "baggage")
        {
            self.warn(
                NAME,
                "only tracecontext is supported, and it is always used",
            );
        }
    }

    fn endpoint(&mut self, grpc: bool) -> Option<String> {
        let scheme = grpc.then(|| match self.boolean(&otlp("INSECURE")) {
            true => "http",
            false => "https",
        });
        let [specific, general] = otlp("ENDPOINT");
        let advice = "expected an http:// or https:// URL; ignored";
        let mut read = |name| self.first(&[name], advice, |text| url(text, scheme));
        read(specific).or_else(|| match read(general)? {
            base if grpc => Some(base),
            base => Some(format!("{}/v1/traces", base.trim_end_matches('/'))),
        })
    }

    fn identity_files(&mut self) -> Option<(PathBuf, PathBuf)> {
        let (certificate, key) = (otlp("CLIENT_CERTIFICATE"), otlp("CLIENT_KEY"));
        match (self.text(&certificate), self.text(&key)) {
            (Some(certificate), Some(key)) => return Some((certificate.into(), key.into())),
            (Some(_), None) => self.warn(&key[1], "not set; the client certificate is ignored"),
            (None, Some(_)) => self.warn(&certificate[1], "not set; the client key is ignored"),
            (None, None) => {}
        }
        None
    }

    /// Whether the sampler is parent-based, and its ratio.
    fn sampler(&mut self) -> (bool, f64) {
        let samplers = [
            ("always_on", (false, Some(1.0))),
            ("always_off", (false, Some(0.0))),
            ("traceidratio", (false, None)),
            ("parentbased_always_on", (true, Some(1.0))),
            ("parentbased_always_off", (true, Some(0.0))),
            ("parentbased_traceidratio", (true, None)),
        ];
        let advice = "expected always_on, always_off or traceidratio, optionally prefixed with \
                      parentbased_; ignored";
        let sampler = self.choice(&["OTEL_TRACES_SAMPLER"], advice, &samplers);
        let (parent_based, ratio) = sampler.unwrap_or((true, Some(1.0)));
        let ratio = ratio.or_else(|| {
            let advice = "expected a number from 0 to 1; ignored";
            self.first(&["OTEL_TRACES_SAMPLER_ARG"], advice, |text| {
                text.parse()
                    .ok()
                    .filter(|ratio| (0.0..=1.0).contains(ratio))
            })
        });
        (parent_based, ratio.unwrap_or(1.0))
    }

    fn resource(&mut self) -> Vec<(String, String)> {
        let mut attributes = self.pairs(&["OTEL_RESOURCE_ATTRIBUTES"], |name, value| {
            Some((name.to_owned(), value.to_owned()))
        });
        let name = self.get("OTEL_SERVICE_NAME");
        attributes.extend(name.map(|name| ("service.name".to_owned(), name)));
        attributes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads `;`-separated variables, in which `OTEL_` is implied and `*` is `EXPORTER_OTLP_`. An
    /// endpoint is set unless overridden.
    fn read(variables: &str) -> TraceSettings {
        let all = format!("{variables};*ENDPOINT=http://c:1").replace('*', "EXPORTER_OTLP_");
        TraceSettings::read(&|wanted| {
            let prefix = format!("{}=", wanted.strip_prefix("OTEL_")?);
            let value = all.split(';').find_map(|one| one.strip_prefix(&prefix));
            value.map(str::to_owned)
        })
    }

    /// Checks one setting for rows of variables, expected value and number of warnings.
    #[track_caller]
    fn check<T: ToString>(setting: fn(TraceSettings) -> T, rows: &[(&str, &str, usize)]) {
        for (variables, expected, warnings) in rows {
            let settings = read(variables);
            assert_eq!(
                settings.warnings.len(),
                *warnings,
                "{variables}: {:?}",
                settings.warnings
            );
            assert_eq!(setting(settings).to_string(), *expected, "{variables}");
        }
    }

    #[test]
    fn export_needs_an_endpoint_and_can_be_turned_off() {
        check(
            |settings| settings.is_enabled,
            &[
                ("", "true", 0),
                ("*ENDPOINT=;*PROTOCOL=other", "false", 0),
                ("*ENDPOINT=collector:4318", "false", 1),
                ("SDK_DISABLED=True", "false", 0),
                ("SDK_DISABLED=1", "true", 1),
                ("TRACES_EXPORTER=NONE", "false", 0),
                ("TRACES_EXPORTER=OTLP", "true", 0),
                ("TRACES_EXPORTER=console, otlp", "true", 1),
                ("TRACES_EXPORTER=zipkin", "false", 1),
                ("TRACES_EXPORTER=oltp", "true", 1),
                ("PROPAGATORS=TraceContext,baggage", "true", 0),
                ("PROPAGATORS=b3", "true", 1),
                ("*CLIENT_KEY=key.pem", "true", 1),
            ],
        );
    }

    #[test]
    fn endpoint_follows_protocol_and_signal() {
        check(
            |settings| settings.endpoint.unwrap_or_default(),
            &[
                ("*ENDPOINT=HTTPS://c/base/", "https://c/base/v1/traces", 0),
                ("*ENDPOINT=", "", 0),
                (
                    "*ENDPOINT=;TRACES_EXPORTER=otlp",
                    "http://localhost:4318/v1/traces",
                    0,
                ),
                (
                    "*ENDPOINT=;TRACES_EXPORTER=otlp;*PROTOCOL=grpc",
                    "http://localhost:4317",
                    0,
                ),
                ("*TRACES_ENDPOINT=http://t/x", "http://t/x", 0),
                ("*TRACES_ENDPOINT=", "http://c:1/v1/traces", 0),
                ("*TRACES_ENDPOINT=http://a b", "http://c:1/v1/traces", 1),
                ("*PROTOCOL=GRPC ", "http://c:1", 0),
                ("*PROTOCOL=http/json", "http://c:1/v1/traces", 1),
                ("*PROTOCOL=grpc;*TRACES_PROTOCOL=other", "http://c:1", 1),
                (
                    "*PROTOCOL=grpc;*TRACES_PROTOCOL=HTTP/protobuf",
                    "http://c:1/v1/traces",
                    0,
                ),
                ("*PROTOCOL=grpc;*ENDPOINT=c:2", "https://c:2", 0),
                (
                    "*PROTOCOL=grpc;*ENDPOINT=c:2;*INSECURE=TRUE;*TRACES_INSECURE=",
                    "http://c:2",
                    0,
                ),
                (
                    "*PROTOCOL=grpc;*ENDPOINT=c:2;*INSECURE=true;*TRACES_INSECURE=no",
                    "https://c:2",
                    1,
                ),
                (
                    "*PROTOCOL=grpc;*ENDPOINT=https://c;*INSECURE=true",
                    "https://c",
                    0,
                ),
                (
                    "*PROTOCOL=grpc;*ENDPOINT=unix:///run/otel",
                    "unix:///run/otel",
                    0,
                ),
            ],
        );
    }

    #[test]
    fn invalid_numbers_are_ignored() {
        check(
            |settings| settings.timeout.as_millis(),
            &[
                ("*TIMEOUT=10s", "10000", 1),
                ("*TIMEOUT=2000;*TRACES_TIMEOUT=-1", "2000", 1),
                ("*TIMEOUT=0", "30000", 0),
                ("*TIMEOUT=0;BSP_EXPORT_TIMEOUT=0", "2147483647", 0),
            ],
        );
        check(
            |settings| settings.max_queue_size,
            &[("BSP_MAX_QUEUE_SIZE=0", "2048", 1)],
        );
        check(
            |settings| settings.max_attributes,
            &[
                ("ATTRIBUTE_COUNT_LIMIT=3", "3", 0),
                (
                    "ATTRIBUTE_COUNT_LIMIT=3;SPAN_ATTRIBUTE_COUNT_LIMIT=0",
                    "0",
                    0,
                ),
            ],
        );
    }

    #[test]
    fn samplers_are_parsed_and_validated() {
        check(
            |settings| format!("{} {}", settings.parent_based, settings.ratio),
            &[
                ("TRACES_SAMPLER=;TRACES_SAMPLER_ARG=0.5", "true 1", 0),
                ("TRACES_SAMPLER=ALWAYS_OFF", "false 0", 0),
                (
                    "TRACES_SAMPLER=TraceIdRatio;TRACES_SAMPLER_ARG=0.25",
                    "false 0.25",
                    0,
                ),
                (
                    "TRACES_SAMPLER=parentbased_traceidratio;TRACES_SAMPLER_ARG=7",
                    "true 1",
                    1,
                ),
                ("TRACES_SAMPLER=xray", "true 1", 1),
            ],
        );
    }

    #[test]
    fn lists_are_decoded_leniently() {
        check(
            |settings| format!("{:?}", settings.headers),
            &[
                (
                    "*HEADERS=A = x%20y==,;*TRACES_HEADERS=",
                    r#"[("a", "x y==")]"#,
                    0,
                ),
                (
                    "*HEADERS=a=1;*TRACES_HEADERS=b=2,c,d=%0A",
                    r#"[("b", "2")]"#,
                    1,
                ),
            ],
        );
    }
}
