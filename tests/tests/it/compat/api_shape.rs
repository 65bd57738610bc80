//! api_shape
