//! Flow control metrics, with upstream's names. A schema's series are looked up once, when the schema becomes active.

use std::time::Duration;

use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge, histogram::Histogram},
    registry::Registry,
};

use super::levels::{LevelConfig, RejectionReason};

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct SchemaLabels {
    priority_level: String,
    flow_schema: String,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct RejectionLabels {
    priority_level: String,
    flow_schema: String,
    reason: &'static str,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct WaitLabels {
    priority_level: String,
    flow_schema: String,
    execute: &'static str,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct LevelLabels {
    priority_level: String,
}

fn waits() -> Histogram {
    Histogram::new([0.0, 0.005, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 15.0, 30.0])
}

/// All flow control metrics.
pub(super) struct FlowControlMetrics {
    dispatched: Family<SchemaLabels, Counter>,
    rejected: Family<RejectionLabels, Counter>,
    in_queue: Family<SchemaLabels, Gauge>,
    executing: Family<SchemaLabels, Gauge>,
    seats: Family<SchemaLabels, Gauge>,
    waited: Family<WaitLabels, Histogram>,
    nominal: Family<LevelLabels, Gauge>,
}

impl FlowControlMetrics {
    pub(super) fn new() -> FlowControlMetrics {
        FlowControlMetrics {
            dispatched: Family::default(),
            rejected: Family::default(),
            in_queue: Family::default(),
            executing: Family::default(),
            seats: Family::default(),
            waited: Family::new_with_constructor(waits),
            nominal: Family::default(),
        }
    }

    pub(super) fn register(&self, registry: &mut Registry) {
        let registry = registry.sub_registry_with_prefix("apiserver_flowcontrol");
        registry.register(
            "dispatched_requests",
            "Number of requests executed by API Priority and Fairness",
            self.dispatched.clone(),
        );
        registry.register(
            "rejected_requests",
            "Number of requests rejected by API Priority and Fairness",
            self.rejected.clone(),
        );
        registry.register(
            "current_inqueue_requests",
            "Number of requests currently waiting in queues",
            self.in_queue.clone(),
        );
        registry.register(
            "current_executing_requests",
            "Number of requests currently executing",
            self.executing.clone(),
        );
        registry.register(
            "current_executing_seats",
            "Number of seats occupied by the currently executing requests",
            self.seats.clone(),
        );
        registry.register(
            "request_wait_duration_seconds",
            "Time that a request spent waiting in its queue",
            self.waited.clone(),
        );
        registry.register(
            "nominal_limit_seats",
            "Nominal number of seats of each priority level",
            self.nominal.clone(),
        );
    }

    /// Publishes the nominal seats of each level.
    pub(super) fn set_nominal_seats(&self, shapes: &[LevelConfig]) {
        self.nominal.clear();
        for shape in shapes {
            let labels = LevelLabels { priority_level: shape.name.to_string() };
            self.nominal.get_or_create(&labels).set(shape.nominal.into());
        }
    }

    pub(super) fn for_schema(&self, level: &str, schema: &str) -> SchemaMetrics {
        let labels = SchemaLabels { priority_level: level.to_owned(), flow_schema: schema.to_owned() };
        SchemaMetrics {
            dispatched: self.dispatched.get_or_create_owned(&labels),
            in_queue: self.in_queue.get_or_create_owned(&labels),
            executing: self.executing.get_or_create_owned(&labels),
            seats: self.seats.get_or_create_owned(&labels),
            labels,
        }
    }

    pub(super) fn reject(&self, schema: &SchemaMetrics, rejection: RejectionReason) {
        let SchemaLabels { priority_level, flow_schema } = schema.labels.clone();
        let reason = match rejection {
            RejectionReason::NoSeat => "concurrency-limit",
            RejectionReason::QueueFull => "queue-full",
            RejectionReason::TimeOut => "time-out",
        };
        self.rejected.get_or_create(&RejectionLabels { priority_level, flow_schema, reason }).inc();
    }

    pub(super) fn wait(&self, schema: &SchemaMetrics, seated: bool, waited: Duration) {
        let SchemaLabels { priority_level, flow_schema } = schema.labels.clone();
        let labels = WaitLabels { priority_level, flow_schema, execute: if seated { "true" } else { "false" } };
        self.waited.get_or_create(&labels).observe(waited.as_secs_f64());
    }
}

/// The series that change with each request of a schema.
pub(super) struct SchemaMetrics {
    labels: SchemaLabels,
    dispatched: Counter,
    pub(super) in_queue: Gauge,
    executing: Gauge,
    seats: Gauge,
}

impl SchemaMetrics {
    pub(super) fn begin(&self, seats: u32) {
        self.dispatched.inc();
        self.executing.inc();
        self.seats.inc_by(seats.into());
    }

    pub(super) fn end(&self, seats: u32) {
        self.executing.dec();
        self.seats.dec_by(seats.into());
    }
}
