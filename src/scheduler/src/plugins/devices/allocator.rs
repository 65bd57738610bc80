//! The device allocator: a backtracking search that picks the first fitting device for each request.
//!
//! Every distinct combination is tried, so a solution is found if one exists. The only state is the list of chosen
//! devices, and backtracking pops the last. Steps and CEL cost are limited per pod across all nodes, so that no claim
//! can block the scheduler.

use super::capacity::{consumed_by_request, has_remaining};
use super::claim_requests::{RequestAlternative, ResolvedRequest};
use super::pools::{Candidate, DevicePools, consumed};
use crate::plugins::Rejection;
use k8s_openapi::api::resource::v1::{Device, DeviceAttribute, DeviceConstraint, ResourceClaim};
use objects::devices::selector::{Budget, View};
use objects::devices::{MAX_RESULTS, attribute, blocks_allocation};
use objects::quantity::Quantity;
use std::cell::{Cell, RefCell};
use std::collections::HashMap;

/// Device checks per pod; a fraction of a second.
const MAX_STEPS: u32 = 300_000;
/// Names compared in one step.
const COMPARISONS_PER_STEP: usize = 128;
/// CEL cost limit per pod, in upstream's units.
const MAX_CEL_COST: u64 = 20_000_000;

/// The pod's remaining steps and CEL budget.
#[derive(Debug)]
pub(super) struct SearchBudget {
    steps: Cell<u32>,
    budget: RefCell<Budget>,
}

impl Default for SearchBudget {
    fn default() -> Self {
        Self { steps: Cell::new(MAX_STEPS), budget: RefCell::new(Budget::new(MAX_CEL_COST)) }
    }
}

impl SearchBudget {
    fn step(&self) -> Result<(), Rejection> {
        self.take(1)
    }

    fn take(&self, steps: u32) -> Result<(), Rejection> {
        let late = || Rejection::unresolvable("timed out trying to allocate devices");
        let left = self.steps.get().checked_sub(steps).ok_or_else(late)?;
        self.steps.set(left);
        Ok(())
    }
}

/// A device for a request.
#[derive(Debug, Clone, Copy)]
pub(super) struct ChosenDevice<'a> {
    at: SearchPosition,
    pub(super) candidate: Candidate<'a>,
    number: usize,
}

impl ChosenDevice<'_> {
    pub(super) fn need(&self) -> usize {
        self.at.need
    }

    pub(super) fn choice(&self) -> usize {
        self.at.choice
    }
}

/// The search position: request, alternative, device number and the next candidate to try.
#[derive(Debug, Clone, Copy, Default)]
struct SearchPosition {
    need: usize,
    choice: usize,
    nth: usize,
    from: usize,
}

pub(super) struct DeviceAllocator<'s, 'a> {
    claims: &'s [&'s ResourceClaim],
    needs: &'s [&'s ResolvedRequest<'s>],
    supply: &'s DevicePools<'a>,
    candidates: Vec<Candidate<'a>>,
    /// Computed on first use.
    views: Vec<Option<View<'a>>>,
    /// Cached selector results.
    selector_results: HashMap<(usize, usize, usize), bool>,
    /// The matching devices of alternatives with `allocationMode: All`.
    all: HashMap<(usize, usize), Vec<usize>>,
    chosen: Vec<ChosenDevice<'a>>,
    limits: &'s SearchBudget,
}

impl<'s, 'a> DeviceAllocator<'s, 'a> {
    pub(super) fn new(
        claims: &'s [&'s ResourceClaim],
        needs: &'s [&'s ResolvedRequest<'s>],
        supply: &'s DevicePools<'a>,
        candidates: Vec<Candidate<'a>>,
        limits: &'s SearchBudget,
    ) -> Self {
        let views = candidates.iter().map(|_| None).collect();
        let (selector_results, all) = (HashMap::new(), HashMap::new());
        Self { claims, needs, supply, candidates, views, selector_results, all, chosen: Vec::new(), limits }
    }

    /// The devices that satisfy all requests, if there are enough.
    ///
    /// # Errors
    /// When an expression fails, or the search takes too long.
    pub(super) fn run(mut self) -> Result<Option<Vec<ChosenDevice<'a>>>, Rejection> {
        let mut at = SearchPosition::default();
        loop {
            self.limits.step()?;
            let Some(need) = self.needs.get(at.need) else { return Ok(Some(self.chosen)) };
            let Some(choice) = need.choices.get(at.choice) else {
                // No alternative fits with the earlier choices, so backtrack.
                let Some(last) = self.chosen.pop() else { return Ok(None) };
                at = SearchPosition { from: last.number + 1, ..last.at };
                continue;
            };
            let size = self.size(at, choice)?;
            if size > 0 && at.nth == size {
                at = SearchPosition { need: at.need + 1, ..SearchPosition::default() };
                continue;
            }
            match self.next(at, need, choice, size)? {
                Some(number) => {
                    self.chosen.push(ChosenDevice { at, candidate: self.candidates[number], number });
                    // Which of two equal devices comes first makes no difference.
                    let from = if choice.count.is_some() { number + 1 } else { 0 };
                    at = SearchPosition { nth: at.nth + 1, from, ..at };
                }
                None if at.nth == 0 => at = SearchPosition { choice: at.choice + 1, from: 0, ..at },
                None => {
                    let Some(last) = self.chosen.pop() else { return Ok(None) };
                    at = SearchPosition { from: last.number + 1, ..last.at };
                }
            }
        }
    }

    fn size(&mut self, at: SearchPosition, choice: &RequestAlternative<'_>) -> Result<usize, Rejection> {
        if let Some(count) = choice.count {
            return Ok(count);
        }
        let key = (at.need, at.choice);
        if !self.all.contains_key(&key) {
            let mut all = Vec::new();
            for number in 0..self.candidates.len() {
                if self.is_selected(at, choice, number)? {
                    all.push(number);
                }
            }
            self.all.insert(key, all);
        }
        Ok(self.all.get(&key).map_or(0, Vec::len))
    }

    /// The next available candidate.
    fn next(
        &mut self,
        at: SearchPosition,
        need: &ResolvedRequest<'_>,
        choice: &RequestAlternative<'_>,
        size: usize,
    ) -> Result<Option<usize>, Rejection> {
        let of_claim = self.chosen.iter().filter(|chosen| self.needs[chosen.at.need].claim == need.claim).count();
        if of_claim.saturating_add(size - at.nth) > MAX_RESULTS {
            return Ok(None);
        }
        if choice.count.is_none() {
            let wanted = self.all.get(&(at.need, at.choice)).and_then(|all| all.get(at.nth)).copied();
            self.limits.take(self.effort(need))?;
            return Ok(wanted.filter(|number| *number >= at.from && self.is_free(need, choice, *number)));
        }
        let effort = self.effort(need);
        for number in at.from..self.candidates.len() {
            self.limits.take(effort)?;
            if self.is_free(need, choice, number) && self.is_selected(at, choice, number)? {
                return Ok(Some(number));
            }
        }
        Ok(None)
    }

    /// Steps that it takes to look at one device: each constraint is compared with all devices chosen so far.
    fn effort(&self, need: &ResolvedRequest<'_>) -> u32 {
        let constraints = self.constraints(need);
        let names: usize = constraints.map(|constraint| 1 + constraint.requests.as_ref().map_or(0, Vec::len)).sum();
        u32::try_from(names.saturating_mul(self.chosen.len()) / COMPARISONS_PER_STEP)
            .unwrap_or(u32::MAX)
            .saturating_add(1)
    }

    fn constraints(&self, need: &ResolvedRequest<'_>) -> impl Iterator<Item = &'s DeviceConstraint> + use<'s, 'a> {
        let wanted = objects::devices::device_requests(self.claims[need.claim]);
        wanted.into_iter().flat_map(|devices| devices.constraints.iter().flatten())
    }

    fn is_selected(
        &mut self,
        at: SearchPosition,
        choice: &RequestAlternative<'_>,
        number: usize,
    ) -> Result<bool, Rejection> {
        let key = (at.need, at.choice, number);
        if let Some(known) = self.selector_results.get(&key) {
            return Ok(*known);
        }
        self.limits.step()?;
        let Candidate { slice, device, .. } = self.candidates[number];
        let limits = self.limits;
        let failed = |error: String| {
            let (driver, pool) = (&slice.spec.driver, &slice.spec.pool.name);
            let reason = format!(
                "request {}: selector on device {driver}/{pool}/{}: CEL runtime error: {error}",
                choice.name, device.name
            );
            // Exhausting the shared budget is not an error in the claim.
            match limits.budget.borrow().spent() < MAX_CEL_COST {
                true => Rejection::fatal(reason),
                false => Rejection::unresolvable(reason),
            }
        };
        let view = match &mut self.views[number] {
            Some(view) => view,
            none => none.insert(View::new(&slice.spec.driver, device).map_err(failed)?),
        };
        let mut matches = true;
        for selector in &choice.selectors {
            let response = selector.matches(view, &mut limits.budget.borrow_mut());
            matches = response.map_err(failed)?;
            if !matches {
                break;
            }
        }
        self.selector_results.insert(key, matches);
        Ok(matches)
    }

    /// Whether the device is unallocated or has enough capacity, and satisfies the constraints.
    fn is_free(&self, need: &ResolvedRequest<'_>, choice: &RequestAlternative<'_>, number: usize) -> bool {
        let candidate = self.candidates[number];
        let device = candidate.device;
        let shared = device.allow_multiple_allocations == Some(true);
        let again = |chosen: &&ChosenDevice<'_>| chosen.number == number;
        if choice.admin {
            let mut same_claim = self.chosen.iter().filter(again);
            if same_claim.any(|chosen| self.needs[chosen.at.need].claim == need.claim) {
                return false;
            }
        } else if self.supply.is_taken(&candidate)
            || (!shared && self.chosen.iter().filter(again).any(|c| !self.is_admin(c)))
        {
            return false;
        }
        self.supply.taints(&candidate).all(|taint| !blocks_allocation(taint, choice.tolerations))
            && (choice.admin || (self.has_capacity(choice, number, shared) && self.has_counters(candidate)))
            && self.satisfies_constraints(need, choice, candidate)
    }

    fn is_admin(&self, chosen: &ChosenDevice<'_>) -> bool {
        self.choice_of(chosen).admin
    }

    fn choice_of(&self, chosen: &ChosenDevice<'_>) -> &RequestAlternative<'s> {
        &self.needs[chosen.at.need].choices[chosen.at.choice]
    }

    fn has_capacity(&self, choice: &RequestAlternative<'_>, number: usize, shared: bool) -> bool {
        let Candidate { slice, device, .. } = self.candidates[number];
        let driver = slice.spec.driver.as_str();
        let Some(wanted) = consumed_by_request(driver, device, choice.capacity) else { return false };
        if !shared {
            return has_remaining(driver, device, &wanted, |_| Quantity::ZERO);
        }
        let others = self.chosen.iter().filter(|chosen| chosen.number == number && !self.is_admin(chosen));
        let others: Vec<_> =
            others.filter_map(|chosen| consumed_by_request(driver, device, self.choice_of(chosen).capacity)).collect();
        let former = self.supply.shares(&self.candidates[number]);
        has_remaining(driver, device, &wanted, |name| {
            let of_others = others.iter().flatten();
            let now = of_others
                .filter(|(own, _)| objects::devices::qualified(own, driver) == name)
                .map(|(_, amount)| *amount);
            now.sum::<Quantity>() + former.and_then(|used| used.get(&name)).copied().unwrap_or_default()
        })
    }

    /// Whether the counters that devices share allow for one more. A device that is in use has been counted.
    fn has_counters(&self, candidate: Candidate<'a>) -> bool {
        let is_same = |other: &Candidate<'_>| std::ptr::eq(other.device, candidate.device);
        if self.supply.shares(&candidate).is_some() || self.chosen.iter().any(|c| is_same(&c.candidate)) {
            return true;
        }
        let pool = &self.supply.pools[candidate.pool];
        let mut of_pool: Vec<&Device> = Vec::new();
        for chosen in
            self.chosen.iter().filter(|chosen| chosen.candidate.pool == candidate.pool && !self.is_admin(chosen))
        {
            if !of_pool.iter().any(|known| std::ptr::eq(*known, chosen.candidate.device)) {
                of_pool.push(chosen.candidate.device);
            }
        }
        consumed(candidate.device).all(|(counter, amount)| {
            let others = of_pool.iter().flat_map(|device| consumed(device)).filter(|(other, _)| *other == counter);
            let used: Quantity = others.map(|(_, amount)| amount).sum();
            pool.left.get(&counter).is_some_and(|left| used + amount <= *left)
        })
    }

    fn satisfies_constraints(
        &self,
        need: &ResolvedRequest<'_>,
        choice: &RequestAlternative<'_>,
        candidate: Candidate<'a>,
    ) -> bool {
        self.constraints(need).all(|constraint| {
            let concerns = |request: &str, name: &str| concerns(constraint, request, name);
            if !concerns(need.request, &choice.name) {
                return true;
            }
            let (name, alike) = match (&constraint.match_attribute, &constraint.distinct_attribute) {
                (Some(name), _) => (name, true),
                (None, Some(name)) => (name, false),
                (None, None) => return false,
            };
            let Some(own) = value(candidate, name) else { return false };
            let mut others = self.chosen.iter().filter(|chosen| {
                let other = &self.needs[chosen.at.need];
                other.claim == need.claim && concerns(other.request, &self.choice_of(chosen).name)
            });
            others.all(|other| value(other.candidate, name).is_some_and(|other| (other == own) == alike))
        })
    }
}

fn concerns(constraint: &DeviceConstraint, request: &str, name: &str) -> bool {
    let requests = constraint.requests.as_deref().unwrap_or_default();
    requests.is_empty() || requests.iter().any(|one| one == request || one == name)
}

fn value<'a>(candidate: Candidate<'a>, name: &str) -> Option<&'a DeviceAttribute> {
    attribute(candidate.device, &candidate.slice.spec.driver, name)
}
