//! The parameters that application frameworks add to a `REDIS_URL`.
//!
//! One is dropped only if it configures the application's own connections, or repeats what the
//! scheme means. So one that selects a database or TLS is never ignored. Errors never quote a value,
//! which may be part of a password.

use claimlock_common::settings::is_client_tuning;

/// Settings of the application's connections, in addition to [`is_client_tuning`].
#[rustfmt::skip]
const APPLICATION_ONLY: &[&str] = &[
    // redis-py, and so Celery, Django and RQ
    "decode_responses", "client_name", "encoding", "socket_read_size", "client_class",
    // go-redis
    "disable_identity", "identity_suffix", "max_redirects",
    // ioredis
    "family", "connectionName", "lazyConnect", "enableReadyCheck", "enableOfflineQueue", "noDelay", "enableAutoPipelining", "autoResubscribe", "autoResendUnfulfilledCommands", "disableClientInfo", "clientInfoTag",
    // Lettuce, Symfony and Predis
    "clientName", "libraryName", "libraryVersion", "persistent", "persistent_id", "lazy",
];

const USE_TLS: &str = "select TLS with the scheme instead: rediss:// has it, and redis:// does not";
const ALWAYS_VERIFIED: &str = "the server's certificate and name are always verified; remove it, \
    and set redis-ca-file if the CA is private";

/// Returns the URL without the parameters that do not apply.
pub(super) fn translate(url: &str, is_tls: bool) -> Result<String, String> {
    let Some((base, query)) = url.split_once('?') else {
        return Ok(url.to_owned());
    };
    let scheme = base.split(':').next().unwrap_or(base).to_ascii_lowercase();
    let is_socket = scheme == "unix" || scheme.ends_with("socket");
    let mut kept = Vec::new();
    for pair in query.split('&') {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        // After a mistyped separator, the value includes another parameter or the host.
        let is_plain = !value.contains(['=', '@']);
        let switch = match value.to_ascii_lowercase().as_str() {
            "1" | "true" | "yes" | "required" | "cert_required" | "full" => Some(true),
            "0" | "false" | "no" => Some(false),
            _ => None,
        };
        let equivalent = match name {
            _ if is_plain && (is_client_tuning(name) || APPLICATION_ONLY.contains(&name)) => {
                continue;
            }
            "ssl" if switch == Some(is_tls) => continue,
            // To ioredis, any value turns TLS on.
            "tls" if is_tls && switch == Some(true) => continue,
            "ssl" | "tls" => USE_TLS,
            "ssl_cert_reqs" | "ssl_check_hostname" | "verifyPeer" | "skip_verify" => {
                match (is_tls, switch == Some(name != "skip_verify")) {
                    (true, true) => continue,
                    (true, false) => ALWAYS_VERIFIED,
                    (false, _) => USE_TLS,
                }
            }
            "ssl_ca_certs" | "ssl_ca_path" | "ssl_ca_data" => "set redis-ca-file instead",
            "ssl_certfile" => "set redis-cert-file instead",
            "ssl_keyfile" => "set redis-key-file instead",
            "database" | "dbindex" | "virtual_host" if is_socket => "write it as db=NUMBER",
            "db" | "database" | "dbindex" | "virtual_host" if !is_socket => {
                "write the database as the path instead, as in redis://host:6379/1"
            }
            "username" | "password" | "auth" if !is_socket => {
                "write the login before the host instead, as in redis://user:password@host"
            }
            "keyPrefix" | "key_prefix" | "prefix" | "namespace" => {
                "all keys start with cl:, so remove it, and give each deployment its own database"
            }
            "sentinelMasterId" | "master_name" | "redis_sentinel" => {
                "use redis+sentinel://host:26379,host:26379/NAME instead"
            }
            "addr" | "redis_cluster" => "use redis+cluster://host:6379,host:6379 instead",
            _ => {
                kept.push(pair);
                continue;
            }
        };
        return Err(format!("has the parameter {name}; {equivalent}"));
    }
    Ok(match kept.is_empty() {
        true => base.to_owned(),
        false => format!("{base}?{}", kept.join("&")),
    })
}

#[cfg(test)]
mod tests {
    use crate::config::RedisUrl;

    #[test]
    #[rustfmt::skip]
    fn frameworks_keep_their_database_and_their_tls() {
        for (text, expected) in [
            ("rediss://h/1?ssl_cert_reqs=CERT_REQUIRED", Ok("rediss://h/1")),
            ("rediss://h?ssl=true&skip_verify=false&replica_acks=1", Ok("rediss://h?replica_acks=1")),
            ("redis://h?family=0&socket_timeout=0.5&ssl=False", Ok("redis://h")),
            ("redis://h?socketTimeout=9&blockingTimeout=9&disconnectTimeout=9&maxLoadingRetryTime=9", Ok("redis://h")),
            ("redis://h?conn_max_lifetime_jitter=1s&max_concurrent_dials=2&dialer_retries=1&read_buffer_size=9", Ok("redis://h")),
            ("rediss://h?ssl_handshake_timeout=1", Err("unknown query parameter ssl_handshake_timeout;")),
            ("unix:/s?db=1&timeout=5s", Ok("unix:/s?db=1")),
            ("redis://h?", Ok("redis://h?")),
            ("rediss://h?ssl_cert_reqs=none", Err("ssl_cert_reqs; the server's certificate")),
            ("rediss://h?skip_verify=true", Err("skip_verify; the server's certificate")),
            ("redis://h?ssl_cert_reqs=required", Err("ssl_cert_reqs; select TLS")),
            ("redis://h?tls=false", Err("tls; select TLS")),
            ("rediss://h?ssl=false", Err("ssl; select TLS")),
            ("rediss://h?ssl_ca_certs=secret", Err("redis-ca-file")),
            ("rediss://h?ssl_ciphers=secret", Err("unknown query parameter ssl_ciphers;")),
            ("unix:/s?pass=a&secret=b", Err("unknown query parameter;")),
            ("redis://h/0?db=1", Err("db; write the database as the path")),
            ("unix:/s?virtual_host=1", Err("db=NUMBER")),
            ("redis://h?password=secret", Err("before the host")),
            ("redis://h?timeout=5;db=1", Err("unknown query parameter")),
            ("redis://u:1?timeout=secret@h", Err("unknown query parameter")),
            ("redis://h?timeout=5#secret", Err("%23")),
        ] {
            match (RedisUrl::parse(text), expected) {
                (Ok(found), Ok(url)) => assert_eq!(found.expose(), url),
                (Err(why), Err(part)) => assert!(why.contains(part) && !why.contains("secret"), "{why}"),
                (found, _) => panic!("{text}: {found:?}"),
            }
        }
    }
}
