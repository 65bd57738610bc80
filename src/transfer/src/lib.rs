//! Reads and writes the files of local volumes over a connection.
#![forbid(unsafe_code)]
