//! The former names of types, functions and modules. Each is re-exported at its released path.

macro_rules! aliases {
    ($(
        mod $name:ident in $($module:ident)::+ {
            $(type $old_type:ident $(<$parameter:tt>)? = $new_type:ident;)*
            $(use $new:ident as $old:ident;)*
        }
    )*) => {$(
        pub mod $name {
            use crate::$($module)::+ as parent;
            $(
                #[deprecated = concat!("renamed to `", stringify!($new_type), "`")]
                #[doc(hidden)]
                pub type $old_type $(<$parameter>)? = parent::$new_type $(<$parameter>)?;
            )*
            $(
                #[deprecated = concat!("renamed to `", stringify!($new), "`")]
                #[doc(hidden)]
                pub use parent::$new as $old;
            )*
        }
    )*};
}

aliases! {
    mod access in access {
        type Presented<'a> = PresentedCredentials;
        type Table<'a> = CredentialEntry;
        type Unreadable = ReadError;
        type Wrong = ParseError;
        use Authenticator as Gate;
        use CredentialsError as BadCredentials;
        use JwksError as BadKeys;
        use KeySourceError as NoKeys;
        use FetchError as NotFetched;
    }
    mod config in config {
        type InForce = EffectiveSetting;
        type Loaded = LoadedSettings;
    }
    mod coordinator in coordinator {
        type Count = QuotaCounter;
        type Counted = QuotaGuard;
        use RequestKind as Begins;
        use ResponseCapacity as Listener;
    }
    mod domain in domain {
        use clock_skew as steadiness;
        use encryption as sealing;
    }
    mod clock_skew in domain::clock_skew {
        type ClockSeen = ClockSkew;
        type Looks = ClockSampler;
        type Look = PendingSample;
        use SAMPLE_COUNT as LOOKS;
        use SAMPLE_INTERVAL as PAUSE;
    }
    mod encryption in domain::encryption {
        type Sealer = Encryptor;
        use plaintext_len as bytes_within;
    }
    mod failure in domain::failure {
        type Refused = InvalidValue;
    }
    mod lease in domain::lease {
        type Keeper = KeepAliveOwner;
    }
    mod permit in domain::permit {
        use TenantFilter as Whose;
    }
    mod ledger in ledger {
        use HEALTH_CHECK_INTERVAL as WATCHED_EVERY;
    }
    mod ledger_doctor in ledger::doctor {
        type Examination = Diagnostics;
        type Rights = Permissions;
    }
    mod metrics in metrics {
        type Counted = GaugeGuard;
        use ConnectionRejection as TurnedAway;
        use SweepAction as Swept;
    }
    mod rpc in rpc {
        type Ending = GracefulShutdown;
        type Place = ConnectionSlot;
        type Times = CertificateValidity;
        use ConnectionLimiter as Places;
        use inspect_certificate as look_at_certificate;
    }
    mod store in store {
        type Reached = StoreInner;
        type Access = ConnectOptions;
        type Asked = StreamRequest;
        type InQueue = QueuePosition;
        type Turns = QueueUpdate;
        type Concerned = CacheSubscribers;
        use LeaseStatus as Standing;
        use QueuePolicy as Patience;
        use CacheLookup as Peek;
    }
    mod store_doctor in store::doctor {
        type Examination = Diagnostics;
        type Rights = Permissions;
        type Seen<T> = ProbeResult;
        use ProbeError as Unseen;
        use MissingPermission as Missing;
        use minimal_acl as least_acl;
    }
    mod store_embedded in store::embedded {
        use inspect as look;
    }
    mod store_embedded_inspect in store::embedded::inspect {
        use ServerStatus as Found;
        use DataDirStatus as FolderSeen;
        use inspect as look;
    }
    mod trace in trace {
        type Arrival<'a> = RequestInfo;
        type Exporting = TraceExporter;
        type Sent = DbSpan;
        use db_span as sending;
        use in_current_call as carried;
    }
}

/// TLS settings for the gRPC listener.
pub mod tls {
    pub use crate::tls::{ClientCertificates, TlsFiles};
}
