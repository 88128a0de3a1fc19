//! Sets up logging to standard error (text or JSON) and, if an endpoint is configured, trace export
//! over OTLP.
//!
//! Logging must not block a coordinator or an agent, so log lines and traces pass through bounded
//! queues that drop data when a disk or collector is slow. Connection strings, keys and values
//! published by election leaders are never logged, because they may be secret.

pub mod filter;
mod lines;
pub mod request;

use std::io::IsTerminal;
use std::time::Duration;

use opentelemetry::KeyValue;
use opentelemetry::trace::TracerProvider as _;
use opentelemetry_otlp::WithExportConfig;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::{
    BatchConfigBuilder, BatchSpanProcessor, Sampler, SdkTracerProvider,
};
use tracing::Level;
use tracing_subscriber::Layer;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

pub use filter::{LOG_ENV, LogFilterError};

/// Maximum number of spans waiting for export; further spans are dropped. A busy coordinator
/// produces this many in a few seconds.
const MAX_QUEUED_SPANS: usize = 4096;
const MAX_EXPORT_SPANS: usize = 512;
/// How long shutting down waits for a collector that does not answer.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
const EXPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// Settings for logging and trace export.
#[derive(Clone, Debug)]
pub struct TelemetryConfig {
    /// Whether to log one JSON object per line instead of text.
    pub json: bool,
    /// The log filter, in the syntax of [`filter::parse`]. The environment variable [`LOG_ENV`]
    /// overrides it.
    pub directives: String,
    /// `http://host:port` of an OTLP collector (gRPC). `None` disables tracing.
    pub otlp_endpoint: Option<String>,
    /// Fraction of requests that are traced, from 0.0 to 1.0.
    pub otlp_sample_ratio: f64,
    /// Id or name of this process, exported as the resource attribute `service.instance.id`.
    pub node: String,
    /// Cluster name, exported as the resource attribute `regent.cluster`.
    pub cluster: String,
}

impl Default for TelemetryConfig {
    fn default() -> Self {
        Self {
            json: false,
            directives: "info".to_owned(),
            otlp_endpoint: None,
            otlp_sample_ratio: 1.0,
            node: String::new(),
            cluster: String::new(),
        }
    }
}

/// An error while setting up logging or tracing.
#[derive(Debug, thiserror::Error)]
pub enum TelemetryError {
    #[error("the log filter is not valid")]
    Filter(#[from] LogFilterError),
    /// The OTLP endpoint does not use plain HTTP, which is all that this build supports.
    #[error(
        "the OTLP endpoint {0:?} must start with http://; for TLS, send traces through a local \
         collector"
    )]
    Endpoint(String),
    /// The exporter refused its configuration.
    #[error("the OTLP exporter cannot be created")]
    Exporter(#[source] opentelemetry_otlp::ExporterBuildError),
    /// A global `tracing` subscriber is already installed.
    #[error("logging is already initialized")]
    Already,
    /// The operating system could not start the log writer thread.
    #[error("the thread that writes the log cannot be started")]
    Thread(#[source] std::io::Error),
}

/// A guard that keeps the trace exporter alive, and flushes it on shutdown.
#[derive(Debug, Default)]
pub struct TelemetryGuard {
    provider: Option<SdkTracerProvider>,
    _lines: Option<lines::LogFlushGuard>,
}

impl TelemetryGuard {
    /// Exports the queued spans and stops. This blocks for up to two seconds, so call it last and
    /// outside async code (`spawn_blocking`).
    pub fn shutdown(self) {
        if let Some(provider) = self.provider
            && let Err(error) = provider.shutdown_with_timeout(FLUSH_TIMEOUT)
        {
            eprintln!("the last traces could not be delivered: {error}");
        }
    }
}

/// Sets up logging for the process. If `otlp_endpoint` is set, this must be called inside a tokio
/// runtime.
///
/// # Errors
/// [`TelemetryError`] describes what is wrong with the configuration.
pub fn init(config: &TelemetryConfig) -> Result<TelemetryGuard, TelemetryError> {
    let (targets, env_error) = filter::from_env_or_config(&config.directives)?;
    let terminal = std::io::stderr().is_terminal();
    let lines = lines::QueuedLogWriter::new(std::io::stderr()).map_err(TelemetryError::Thread)?;
    let format = tracing_subscriber::fmt::layer().with_writer(lines.clone());
    let format = if config.json {
        format.json().flatten_event(true).with_current_span(true).with_span_list(false).boxed()
    } else {
        format.with_ansi(terminal).boxed()
    };
    let provider =
        config.otlp_endpoint.as_deref().map(|to| build_tracer_provider(to, config)).transpose()?;
    let traces = provider.as_ref().map(|provider| {
        let tracer = provider.tracer("regent");
        tracing_opentelemetry::layer().with_tracer(tracer).with_filter(exported_targets())
    });
    tracing_subscriber::registry()
        .with(format.with_filter(targets))
        .with(traces)
        .try_init()
        .map_err(|_| TelemetryError::Already)?;
    if let Some(problem) = env_error {
        tracing::warn!(%problem, "{LOG_ENV} is ignored");
    }
    Ok(TelemetryGuard { provider, _lines: Some(lines::LogFlushGuard(lines)) })
}

/// Returns the filter for exported spans: only Regent's own, including every request span. The
/// exporter itself uses gRPC, so tracing its calls would create an endless loop.
fn exported_targets() -> Targets {
    Targets::new()
        .with_target("regent", Level::INFO)
        .with_target(request::REQUEST_SPAN_TARGET, Level::DEBUG)
}

fn build_tracer_provider(
    endpoint: &str,
    config: &TelemetryConfig,
) -> Result<SdkTracerProvider, TelemetryError> {
    if !endpoint.starts_with("http://") {
        return Err(TelemetryError::Endpoint(endpoint.to_owned()));
    }
    let exporter = opentelemetry_otlp::SpanExporter::builder()
        .with_tonic()
        .with_endpoint(endpoint)
        .with_timeout(EXPORT_TIMEOUT)
        .build()
        .map_err(TelemetryError::Exporter)?;
    let batch = BatchConfigBuilder::default()
        .with_max_queue_size(MAX_QUEUED_SPANS)
        .with_max_export_batch_size(MAX_EXPORT_SPANS)
        .with_scheduled_delay(Duration::from_secs(1))
        .build();
    let processor = BatchSpanProcessor::builder(exporter).with_batch_config(batch).build();
    let resource = Resource::builder()
        .with_service_name("regent")
        .with_attribute(KeyValue::new("service.version", regent_rpc::release::version()))
        .with_attribute(KeyValue::new("service.instance.id", config.node.clone()))
        .with_attribute(KeyValue::new("regent.cluster", config.cluster.clone()))
        .build();
    let ratio = config.otlp_sample_ratio.clamp(0.0, 1.0);
    Ok(SdkTracerProvider::builder()
        .with_span_processor(processor)
        .with_sampler(Sampler::ParentBased(Box::new(Sampler::TraceIdRatioBased(ratio))))
        .with_resource(resource)
        .build())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_that_this_build_cannot_reach_is_refused_and_named() {
        let refused = build_tracer_provider("https://collector:4317", &TelemetryConfig::default());
        let text = refused.expect_err("no TLS in the exporter").to_string();
        assert!(text.contains("https://collector:4317"), "{text}");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_collector_that_is_not_there_holds_nothing_up() {
        // Port 9 (discard) of loopback: nothing listens there.
        let provider = build_tracer_provider("http://127.0.0.1:9", &TelemetryConfig::default())
            .expect("builds");
        let tracer = provider.tracer("regent");
        let before = std::time::Instant::now();
        for _ in 0..20_000 {
            drop(opentelemetry::trace::Tracer::start(&tracer, "span"));
        }
        assert!(before.elapsed() < Duration::from_secs(5), "spans wait for the collector");
        let telemetry = TelemetryGuard { provider: Some(provider), _lines: None };
        tokio::task::spawn_blocking(move || telemetry.shutdown()).await.expect("returns");
        assert!(before.elapsed() < Duration::from_secs(10), "shutdown waits for the collector");
    }
}
