//! A common reference type for built-in and custom resource strategies.

use std::{ops::Deref, sync::Arc};

use objects::{
    kinds::Kind,
    strategy::{Strategy, for_kind},
};

use crate::persistence::crd::strategy::CustomStrategy;

/// A strategy that lives as long as its registry row.
#[derive(Clone)]
pub(crate) enum StrategyRef {
    BuiltIn(&'static dyn Strategy),
    Custom(Arc<CustomStrategy>),
}

impl Deref for StrategyRef {
    type Target = dyn Strategy;

    fn deref(&self) -> &Self::Target {
        match self {
            StrategyRef::BuiltIn(strategy) => *strategy,
            StrategyRef::Custom(strategy) => strategy.as_ref(),
        }
    }
}

/// The strategy of a built-in kind, which is that of its storage version.
pub(crate) fn built_in(kind: &Kind) -> Option<StrategyRef> {
    for_kind(kind).map(StrategyRef::BuiltIn)
}
