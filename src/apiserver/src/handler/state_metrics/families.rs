//! How objects of one kind become families of samples. A family's samples must stand together, so each has a text of its own
//! while the objects are gone through once.

use std::sync::Arc;

use exposition::Exposition;
use serde::de::DeserializeOwned;

use crate::stored::cache::Entry;

/// What is shown of a kind.
pub(super) struct Shown<T: 'static> {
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
    /// Of the object.
    labels: &'t str,
}

impl Samples<'_> {
    /// One sample with labels of its own.
    pub(super) fn put(&mut self, labels: &[(&str, &str)], value: f64) {
        let mut all = self.labels.to_owned();
        let mut own = Labels(&mut all);
        labels.iter().for_each(|(name, value)| own.put(name, value));
        self.text.encoded_sample(self.name, &all, value);
    }

    /// The object's only sample, where there is a value.
    pub(super) fn value(&mut self, value: Option<f64>) {
        if let Some(value) = value {
            self.put(&[], value);
        }
    }

    /// One sample for each state there may be: 1 for the present one, 0 for the others.
    pub(super) fn one_of(&mut self, label: &str, states: &[&str], present: &str) {
        for state in states {
            self.put(&[(label, state)], f64::from(u8::from(*state == present)));
        }
    }
}

/// The text of a kind. Objects that cannot be read are left out, and families without samples.
pub(super) fn render<T: DeserializeOwned>(entries: &[Arc<Entry>], shown: &Shown<T>) -> String {
    let mut texts = vec![String::new(); shown.families.len()];
    let mut labels = String::new();
    for entry in entries {
        let object: T = match serde_json::from_slice(&entry.value) {
            Ok(object) => object,
            Err(error) => {
                tracing::debug!(key = %entry.key, %error, "an object has no place among the metrics");
                continue;
            }
        };
        labels.clear();
        (shown.labels)(&object, &mut Labels(&mut labels));
        for (family, text) in shown.families.iter().zip(&mut texts) {
            (family.write)(&object, &mut Samples { text, name: family.name, labels: &labels });
        }
    }
    let mut all = String::with_capacity(texts.iter().map(|text| text.len() + 200).sum());
    for (Family { name, kind, help, .. }, text) in
        shown.families.iter().zip(&texts).filter(|(_, text)| !text.is_empty())
    {
        all.family(name, kind, help);
        all.push_str(text);
    }
    all
}
