//! Every setting, by topic, in the order of the help.

use super::{
    encryption, ledger, limits, listeners, observability, quorum, quotas, store, tenants, tls,
};
use claimlock_common::settings::file::ServerLayout;
use claimlock_common::settings::setting::{Setting, Topic};
use claimlock_common::settings::steps;

const SAFETY: Topic = Topic {
    heading: "Safety",
    settings: &[STRICT],
};

pub(super) const STRICT: Setting = Setting::optional_switch(
    "strict",
    "With true, refuse to serve with any unsafe configuration, including a Redis that hides its \
     eviction policy; recommended for production. With false, only warn, even about an empty \
     CLAIMLOCK_REDIS_URL or a Redis that can evict keys",
    "refuse only the dangerous ones",
)
.security_critical();

pub(super) const SERVER: &[Topic] = &[
    SAFETY,
    listeners::ADDRESSES,
    tls::TOPIC,
    listeners::AUTHENTICATION,
    store::TOPIC,
    quorum::TOPIC,
    ledger::TOPIC,
    steps::TOPIC,
    encryption::TOPIC,
    limits::TOPIC,
    listeners::SHUTDOWN,
    listeners::CONNECTIONS,
    quotas::TOPIC,
    observability::METRICS,
    observability::LOGS,
];

/// The server's part of the configuration file.
pub(super) const FILE_LAYOUT: ServerLayout = ServerLayout {
    settings: SERVER,
    tenant: tenants::TOPICS,
};
