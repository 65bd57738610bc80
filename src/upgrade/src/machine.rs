//! The upgrade of one machine.
