//! Access to the local volumes of all nodes, through the API server.
