//! Evaluation of comprehensions over lists and maps.

use std::collections::BTreeMap;

use super::literals::{insert, map};
use super::{Evaluation, Outcome};
use crate::cost;
use crate::error::Error;
use crate::library::list_extensions::sorted;
use crate::tree::{Loop, LoopKind};
use crate::value::{Map, Value};

/// The intermediate result of a comprehension.
struct Accumulator<'a> {
    count: usize,
    failure: Option<Error>,
    values: Vec<Value<'a>>,
    /// Sort keys of the values.
    keys: Vec<Value<'a>>,
    entries: BTreeMap<crate::value::Key, (Value<'a>, Value<'a>)>,
}

impl<'a> Evaluation<'_, 'a> {
    pub(super) fn comprehension(&mut self, of: &Loop) -> Outcome<'a> {
        let (start, _, end) = cost::of_loop(of.kind);
        let range = self.run(&of.range)?;
        self.budget.spend(start)?;
        let mut found =
            Accumulator { count: 0, failure: None, values: Vec::new(), keys: Vec::new(), entries: BTreeMap::new() };
        match &range {
            Value::List(list) => {
                for (index, value) in list.iter().enumerate() {
                    let index = Value::Int(i64::try_from(index).unwrap_or(i64::MAX));
                    if self.iteration(of, index, value, &mut found)? {
                        break;
                    }
                }
            }
            Value::Map(range) => {
                for (key, value) in range.iter() {
                    // With one variable, a map iterates over its keys.
                    let value = if of.two_variables { value } else { key.clone() };
                    if self.iteration(of, key, value, &mut found)? {
                        break;
                    }
                }
            }
            _ => return Err(Error::no_overload()),
        }
        self.budget.spend(end)?;
        match of.kind {
            // A decisive element takes precedence over earlier errors.
            LoopKind::All if found.count > 0 => Ok(Value::Bool(false)),
            LoopKind::Exists if found.count > 0 => Ok(Value::Bool(true)),
            _ if found.failure.is_some() => Err(found.failure.unwrap_or_else(Error::no_overload)),
            LoopKind::All => Ok(Value::Bool(true)),
            LoopKind::Exists => Ok(Value::Bool(false)),
            LoopKind::ExistsOne => Ok(Value::Bool(found.count == 1)),
            LoopKind::Filter | LoopKind::Map => Ok(found.values.into()),
            LoopKind::Sorted => {
                let are_texts = found.keys.first().is_some_and(cost::is_text);
                self.budget.spend(cost::compared(found.keys.len() as u64, are_texts))?;
                sorted(&found.values, &found.keys, self.budget)
            }
            LoopKind::Values | LoopKind::Entries => Ok(map(found.entries)),
        }
    }

    /// Processes one element. Returns true if the result is final.
    fn iteration(
        &mut self,
        of: &Loop,
        key: Value<'a>,
        value: Value<'a>,
        found: &mut Accumulator<'a>,
    ) -> Result<bool, Error> {
        self.budget.spend(cost::of_loop(of.kind).1)?;
        let before = self.locals.len();
        if of.two_variables {
            self.locals.push(key.clone());
        }
        self.locals.push(value.clone());
        let done = self.body(of, key, value, found);
        self.locals.truncate(before);
        done
    }

    fn body(
        &mut self,
        of: &Loop,
        key: Value<'a>,
        value: Value<'a>,
        found: &mut Accumulator<'a>,
    ) -> Result<bool, Error> {
        if let Some(filter) = &of.filter
            && !self.test(filter)?
        {
            return Ok(false);
        }
        match of.kind {
            LoopKind::All | LoopKind::Exists => match self.test(&of.step) {
                Ok(holds) if holds == (of.kind == LoopKind::Exists) => {
                    found.count = 1;
                    return Ok(true);
                }
                Ok(_) => {}
                Err(error) if error.is_exhausted() => return Err(error),
                Err(error) => found.failure = found.failure.take().or(Some(error)),
            },
            LoopKind::ExistsOne => found.count += usize::from(self.test(&of.step)?),
            LoopKind::Filter => {
                if self.test(&of.step)? {
                    self.keep(value, found)?;
                }
            }
            LoopKind::Map => {
                let made = self.run(&of.step)?;
                self.keep(made, found)?;
            }
            LoopKind::Sorted => {
                found.keys.push(self.run(&of.step)?);
                self.keep(value, found)?;
            }
            LoopKind::Values => {
                let made = self.run(&of.step)?;
                self.budget.grow(3 * size_of::<Value>())?;
                insert(&mut found.entries, key, made)?;
            }
            LoopKind::Entries => {
                let Value::Map(made) = self.run(&of.step)? else { return Err(Error::no_overload()) };
                self.merge(&made, found)?;
            }
        }
        Ok(false)
    }

    fn keep(&mut self, value: Value<'a>, found: &mut Accumulator<'a>) -> Result<(), Error> {
        self.budget.grow(size_of::<Value>())?;
        found.values.push(value);
        Ok(())
    }

    fn merge(&mut self, made: &Map<'a>, found: &mut Accumulator<'a>) -> Result<(), Error> {
        for (key, value) in made.iter() {
            self.budget.grow(3 * size_of::<Value>())?;
            insert(&mut found.entries, key, value)?;
        }
        Ok(())
    }
}
