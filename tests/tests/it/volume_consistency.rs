//! Tests of the consistency of volumes in backups.
