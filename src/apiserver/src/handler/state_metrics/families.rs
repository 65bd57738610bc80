//! Renders the objects of one kind as metric families. A family's samples must be contiguous, so each family has its
//! own buffer and the objects are visited once.

use std::sync::Arc;

use exposition::Exposition;
use serde::de::DeserializeOwned;

use crate::persistence::cache::CacheEntry;

/// The metrics of one kind.
pub(super) struct KindMetrics<T: 'static> {
    /// Labels that every sample of an object has.
    pub(super) labels: fn(&T, &mut Labels<'_>),
    pub(super) families: &'static [Family<T>],
}

/// One metric.
pub(super) struct Family<T> {
    pub(super) name: &'static str,
    pub(super) kind: &'static str,
    pub(super) help: &'static str,
    pub(super) write: fn(&T, &mut Samples<'_>),
}

pub(super) const fn gauge<T>(name: &'static str, help: &'static str, write: fn(&T, &mut Samples<'_>)) -> Family<T> {
    Family { name, kind: "gauge", help, write }
}

pub(super) const fn counter<T>(name: &'static str, help: &'static str, write: fn(&T, &mut Samples<'_>)) -> Family<T> {
    Family { name, kind: "counter", help, write }
}

/// Labels being written, without braces.
pub(super) struct Labels<'t>(&'t mut String);

impl Labels<'_> {
    pub(super) fn put(&mut self, name: &str, value: &str) {
        exposition::push_label(self.0, name, value);
    }
}

/// Samples of one object in one family.
pub(super) struct Samples<'t> {
    text: &'t mut String,
    name: &'static str,
    /// The object's labels.
    labels: &'t str,
}

impl Samples<'_> {
    /// Writes a sample with additional labels.
    pub(super) fn put(&mut self, labels: &[(&str, &str)], value: f64) {
        let mut all = self.labels.to_owned();
        let mut own = Labels(&mut all);
        labels.iter().for_each(|(name, value)| own.put(name, value));
        self.text.encoded_sample(self.name, &all, value);
    }

    /// Writes the object's only sample, if there is a value.
    pub(super) fn value(&mut self, value: Option<f64>) {
        if let Some(value) = value {
            self.put(&[], value);
        }
    }

    /// Writes one sample per possible state: 1 for the current state, 0 for the others.
    pub(super) fn one_of(&mut self, label: &str, states: &[&str], present: &str) {
        for state in states {
            self.put(&[(label, state)], f64::from(u8::from(*state == present)));
        }
    }
}

/// Renders a kind. Undecodable objects and empty families are omitted.
pub(super) fn render<T: DeserializeOwned>(entries: &[Arc<CacheEntry>], metrics: &KindMetrics<T>) -> String {
    let mut texts = vec![String::new(); metrics.families.len()];
    let mut labels = String::new();
    for entry in entries {
        let object: T = match serde_json::from_slice(&entry.value) {
            Ok(object) => object,
            Err(error) => {
                tracing::debug!(key = %entry.key, %error, "cannot decode object; omitting it from the state metrics");
                continue;
            }
        };
        labels.clear();
        (metrics.labels)(&object, &mut Labels(&mut labels));
        for (family, text) in metrics.families.iter().zip(&mut texts) {
            (family.write)(&object, &mut Samples { text, name: family.name, labels: &labels });
        }
    }
    let mut all = String::with_capacity(texts.iter().map(|text| text.len() + 200).sum());
    for (Family { name, kind, help, .. }, text) in
        metrics.families.iter().zip(&texts).filter(|(_, text)| !text.is_empty())
    {
        all.family(name, kind, help);
        all.push_str(text);
    }
    all
}
