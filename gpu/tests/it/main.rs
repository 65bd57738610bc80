//! Integration tests against a fake NVML.

#![expect(clippy::unwrap_used, clippy::panic, reason = "a failed step of a test ends it")]

mod devices;
mod failures;
mod injection;
mod platforms;
mod speed;
mod support;
