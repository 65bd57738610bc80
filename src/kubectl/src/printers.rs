//! Output formats for `-o`: tables, JSON, YAML, JSONPath and Go templates.

pub(crate) mod gotemplate;
pub(crate) mod output;
pub(crate) mod sort;
pub(crate) mod table;
pub(crate) mod yaml;
