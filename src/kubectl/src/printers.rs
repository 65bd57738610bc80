//! Output formats for `-o`: tables, JSON, YAML, JSONPath and Go templates.

pub(crate) mod gotemplate;
mod kyaml;
pub(crate) mod output;
pub(crate) mod sort;
pub(crate) mod table;
