//! The CEL list extensions: `slice`, `reverse`, `range`, `flatten`, `distinct` and `sort`.

use std::cmp::Ordering;

use super::list::as_list;
use super::operator::order;
use super::{Function, int, row};
use crate::budget::Budget;
use crate::cost::CostRule;
use crate::error::Error;
use crate::value::{List, Value};

const SORTED: &str = "[int].():[int] | [uint].():[uint] | [double].():[double] | [bool].():[bool] | \
    [duration].():[duration] | [timestamp].():[timestamp] | [string].():[string] | [bytes].():[bytes]";

pub(super) const TABLE: &[Function] = &[
    row("slice", "[A].(int,int):[A]", CostRule::Made, slice),
    row("reverse", "[A].():[A]", CostRule::Made, |budget, args| {
        let mut values = copied(as_list(&args[0])?, budget)?;
        values.reverse();
        Ok(values.into())
    }),
    row("lists.range", "(int):[int]", CostRule::Made, range),
    row("flatten", "[[A]].():[A] | [dyn].(int):[dyn]", CostRule::Flat, flatten),
    row("distinct", "[A].():[A]", CostRule::Compared, distinct),
    row("sort", SORTED, CostRule::Compared, |budget, args| {
        let values = copied(as_list(&args[0])?, budget)?;
        sorted(&values, &values, budget)
    }),
];

fn copied<'a>(list: &List<'a>, budget: &mut Budget) -> Result<Vec<Value<'a>>, Error> {
    budget.grow(list.len() * size_of::<Value>())?;
    Ok(list.iter().collect())
}

fn slice<'a>(budget: &mut Budget, args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    let (list, start, end) = (as_list(&args[0])?, int(&args[1])?, int(&args[2])?);
    let refuse = |why: &str| Err(Error::new(format!("cannot slice({start}, {end}), {why}")));
    let (Ok(from), Ok(to)) = (usize::try_from(start), usize::try_from(end)) else {
        return refuse("negative indexes not supported");
    };
    if from > to {
        return refuse("start index must be less than or equal to end index");
    }
    if to > list.len() {
        return refuse(&format!("list is length {}", list.len()));
    }
    budget.grow((to - from) * size_of::<Value>())?;
    Ok((from..to).filter_map(|index| list.get(index)).collect::<Vec<_>>().into())
}

fn range<'a>(budget: &mut Budget, args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    let end = int(&args[0])?.max(0);
    let count = usize::try_from(end).unwrap_or(usize::MAX);
    budget.grow(count.saturating_mul(size_of::<Value>()))?;
    Ok((0..end).map(Value::Int).collect::<Vec<_>>().into())
}

fn flatten<'a>(budget: &mut Budget, args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    let depth = args.get(1).map_or(Ok(1), int)?;
    let depth = u64::try_from(depth).map_err(|_| Error::new("level must be non-negative"))?;
    let mut flat = Vec::new();
    unfold(as_list(&args[0])?, depth, &mut flat, budget)?;
    Ok(flat.into())
}

fn unfold<'a>(list: &List<'a>, depth: u64, flat: &mut Vec<Value<'a>>, budget: &mut Budget) -> Result<(), Error> {
    for value in list.iter() {
        budget.work(1)?;
        if let (Value::List(inner), 1..) = (&value, depth) {
            unfold(inner, depth - 1, flat, budget)?;
        } else {
            budget.grow(size_of::<Value>())?;
            flat.push(value);
        }
    }
    Ok(())
}

fn distinct<'a>(budget: &mut Budget, args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    let mut found: Vec<Value> = Vec::new();
    'values: for value in as_list(&args[0])?.iter() {
        for other in &found {
            if value.equals(other, budget)? {
                continue 'values;
            }
        }
        budget.grow(size_of::<Value>())?;
        found.push(value);
    }
    Ok(found.into())
}

/// Sorts the values by their corresponding keys. The sort is stable.
pub(crate) fn sorted<'a>(values: &[Value<'a>], keys: &[Value<'a>], budget: &mut Budget) -> Result<Value<'a>, Error> {
    let Some(first) = keys.first() else { return Ok(Vec::new().into()) };
    // Check that the key type is ordered.
    order(first, first)?;
    let kind = std::mem::discriminant(first);
    if keys.iter().any(|key| std::mem::discriminant(key) != kind) {
        return Err(Error::new("list elements must have the same type"));
    }
    // A comparison must not fail during the sort, so charge for all of them first.
    let read: usize = keys.iter().map(Value::length).sum();
    let rounds = u64::from(keys.len().ilog2()) + 1;
    budget.work((read as u64 / 64 + keys.len() as u64).saturating_mul(rounds))?;
    budget.grow(keys.len() * (size_of::<Value>() + size_of::<usize>()))?;
    let mut places: Vec<usize> = (0..keys.len()).collect();
    places.sort_by(|a, b| total_order(&keys[*a], &keys[*b]));
    Ok(places.into_iter().filter_map(|place| values.get(place).cloned()).collect::<Vec<_>>().into())
}

/// A total order for sorting, which includes NaN.
fn total_order(a: &Value, b: &Value) -> Ordering {
    match (a, b) {
        (Value::Double(a), Value::Double(b)) => a.total_cmp(b),
        (a, b) => order(a, b).ok().flatten().unwrap_or(Ordering::Equal),
    }
}
