//! Adds the memory metrics of this process to the API server's `/metrics`.

use std::fmt;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::gauge::ConstGauge;

#[derive(Debug)]
pub(super) struct HeapMetrics;

impl Collector for HeapMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        for gauges in runtime::heap::metrics() {
            let mut family = encoder.encode_descriptor(gauges.name, gauges.help, None, MetricType::Gauge)?;

            for (label_value, bytes) in gauges.samples {
                let labels = [(gauges.label, label_value)];
                let gauge = ConstGauge::new(i64::try_from(bytes).unwrap_or(i64::MAX));
                gauge.encode(family.encode_family(&labels)?)?;
            }
        }

        Ok(())
    }
}
