//! The tracing set-up of the client's README.

use super::take_over;
use crate::support::collector::Collector;
use crate::support::program::Program;
use crate::support::redis::RedisServer;
use claimlock_client::{Client, Lock, Settings};
use opentelemetry::KeyValue;
use opentelemetry::propagation::TextMapPropagator as _;
use opentelemetry::trace::{Status, TraceContextExt as _, TracerProvider as _};
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{SdkTracerProvider, SpanData, SpanExporter};
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tracing::{Instrument as _, Span};
use tracing_opentelemetry::OpenTelemetrySpanExt as _;
use tracing_subscriber::prelude::*;

#[derive(Clone, Debug, Default)]
struct Spans(Arc<Mutex<Vec<SpanData>>>);

impl SpanExporter for Spans {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        self.0.lock().unwrap().extend(batch);
        Ok(())
    }
}

#[tokio::test]
async fn calls_and_losses_join_current_span() {
    let (redis, collector) = (RedisServer::start().await, Collector::start("grpc").await);
    let mut server = Program::serve_with(&collector.variables(), &redis.url(), &[]).await;
    server.wait_until_ready().await;
    let own = Spans::default();
    let provider = SdkTracerProvider::builder().with_simple_exporter(own.clone());
    let tracer = provider.build().tracer("shop");
    let layer = tracing_opentelemetry::layer().with_tracer(tracer);
    let _subscriber = tracing::subscriber::set_default(tracing_subscriber::registry().with(layer));
    let [unary, pipelined] = [false, true].map(|pipeline| {
        let endpoint = format!("http://{}", server.grpc);
        let settings = Settings {
            endpoint,
            pipeline,
            ..Settings::default()
        };
        Client::new(settings).unwrap().with_trace_context(|| {
            let mut headers = HashMap::new();
            TraceContextPropagator::new().inject_context(&Span::current().context(), &mut headers);
            headers
        })
    });
    let mut attempts = Vec::new();
    for (client, outcome) in [(&unary, "claimed"), (&pipelined, "mismatch")] {
        let span = tracing::info_span!("checkout");
        let caller = span.context().span().span_context().clone();
        let request = take_over("k").operation(outcome);
        attempts.push(client.begin(&request).instrument(span).await.unwrap());
        let (call, _) = collector.trace("claimlock.outcome", outcome).await;
        assert_eq!(call.trace_id(), caller.trace_id().to_string());
        assert_eq!(call.parent_id(), caller.span_id().to_string());
    }

    // Of two locks, only the one that is held when the server stops is lost.
    let span = tracing::info_span!("job");
    let holder = span.context().span().span_context().span_id();
    let request = Lock::new("r").lease(Duration::from_secs(2));
    let acquire = || super::acquire(&unary, &request).instrument(span.clone());
    acquire().await.release().await.unwrap().unwrap();
    let held = acquire().await;
    // Of two fixed leases, only the one whose guard outlives it is lost.
    let fixed = |name| Lock::new(name).fixed_lease(Duration::from_secs(2));
    let (throttle, hung) = (fixed("throttle"), fixed("hung"));
    let acquire = |request| super::acquire(&unary, request).instrument(span.clone());
    acquire(&throttle).await.leave();
    let hung = acquire(&hung).await;
    server.terminate().await;
    for lock in [held, hung] {
        lock.lost().await;
    }
    let mut spans = own.0.lock().unwrap().clone();
    spans.retain(|it| it.name == "lease lost");
    assert_eq!(spans.len(), 2);
    for lost in spans {
        assert_eq!(
            (lost.parent_span_id, lost.status),
            (holder, Status::error(""))
        );
        let reason = KeyValue::new("claimlock.loss_reason", "unconfirmed");
        assert!(lost.attributes.contains(&reason));
    }
}
