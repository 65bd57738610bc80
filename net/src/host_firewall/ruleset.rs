//! Models other firewalls' rules, as far as they affect rk's traffic.
//!
//! Only catch-all rules count, such as `-j REJECT` at the end of a chain. A rule that names addresses, ports or
//! interfaces is intentional and is not overridden.

use std::collections::BTreeMap;

use super::accept_rules::COMMENT_PREFIX;
use crate::netlink::attributes;
use crate::netlink::expression::{self, Op, ParsedExpression, Verdict, ct, meta};
use crate::netlink::nftables::Family;
use crate::nft::model::Hook;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Table {
    pub(crate) family: Family,
    pub(crate) name: String,
    /// Whether only the process that created the table may change it.
    pub(crate) owned: bool,
    pub(crate) chains: BTreeMap<String, Chain>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Chain {
    /// For a base chain, its hook and whether its policy is drop.
    pub(crate) base: Option<(Hook, bool)>,
    pub(crate) rules: Vec<Rule>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Rule {
    pub(crate) handle: u64,
    pub(crate) comment: Option<String>,
    pub(crate) reach: RuleScope,
    pub(crate) action: Action,
    /// The operands of the rule's comparisons.
    pub(crate) values: Vec<Vec<u8>>,
}

/// Which packets a rule matches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RuleScope {
    All,
    /// New connections, or everything except one foreign interface. This includes pod traffic.
    Most,
    /// Specific addresses, ports or interfaces.
    Specific,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Nothing,
    Accept,
    /// Drop or reject.
    Deny,
    Return,
    Jump(String),
    Goto(String),
}

/// The rule or policy that denies packets that no specific rule matches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DefaultDeny {
    Policy,
    /// The rule at this position, directly or through a jump.
    Rule(usize),
}

/// A rule's effect on packets that no specific rule matches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RuleOutcome {
    Accepted,
    Denied,
    /// The next rule decides.
    Continue,
    /// The calling chain or the policy decides.
    Returned,
}

/// The kernel's limit on nested jumps.
const MAX_JUMP_DEPTH: usize = 16;

impl Table {
    /// The rule or policy that blocks rk's traffic in a base chain, ignoring rk's own rules.
    pub(crate) fn default_deny(&self, chain: &Chain) -> Option<DefaultDeny> {
        let (_, drops) = chain.base?;
        for (position, rule) in chain.rules.iter().enumerate() {
            match self.outcome(rule, 0) {
                RuleOutcome::Accepted => return None,
                RuleOutcome::Denied => return Some(DefaultDeny::Rule(position)),
                RuleOutcome::Continue => {}
                RuleOutcome::Returned => break,
            }
        }
        drops.then_some(DefaultDeny::Policy)
    }

    fn outcome(&self, rule: &Rule, depth: usize) -> RuleOutcome {
        if rule.reach == RuleScope::Specific || rule.is_own() {
            return RuleOutcome::Continue;
        }
        match self.action_outcome(&rule.action, depth) {
            RuleOutcome::Accepted | RuleOutcome::Returned if rule.reach == RuleScope::Most => RuleOutcome::Continue,
            fate => fate,
        }
    }

    fn action_outcome(&self, action: &Action, depth: usize) -> RuleOutcome {
        match action {
            Action::Nothing => RuleOutcome::Continue,
            Action::Accept => RuleOutcome::Accepted,
            Action::Deny => RuleOutcome::Denied,
            Action::Return => RuleOutcome::Returned,
            Action::Jump(name) => match self.chain_outcome(name, depth) {
                RuleOutcome::Returned => RuleOutcome::Continue,
                decided => decided,
            },
            Action::Goto(name) => self.chain_outcome(name, depth),
        }
    }

    fn chain_outcome(&self, chain: &str, depth: usize) -> RuleOutcome {
        let Some(chain) = self.chains.get(chain).filter(|_| depth < MAX_JUMP_DEPTH) else {
            return RuleOutcome::Returned;
        };
        let decided =
            chain.rules.iter().map(|rule| self.outcome(rule, depth + 1)).find(|fate| *fate != RuleOutcome::Continue);
        decided.unwrap_or(RuleOutcome::Returned)
    }

    /// Whether any rule has a matching comparison operand.
    pub(crate) fn has_operand(&self, wanted: impl Fn(&[u8]) -> bool) -> bool {
        let rules = self.chains.values().flat_map(|chain| &chain.rules);
        rules.flat_map(|rule| &rule.values).any(|value| wanted(value))
    }
}

impl Rule {
    /// Parses a rule listed by the kernel.
    pub(crate) fn read(handle: u64, comment: Option<String>, expressions: &[u8]) -> Self {
        let expressions = expression::read(expressions);
        let values = expressions.iter().filter_map(|one| match one {
            ParsedExpression::Compare { with, .. } => Some(with.to_vec()),
            _ => None,
        });
        Self {
            handle,
            comment: comment.or_else(|| expressions.iter().find_map(iptables_comment)),
            reach: reach(&expressions),
            action: expressions.iter().rev().find_map(action).unwrap_or(Action::Nothing),
            values: values.collect(),
        }
    }

    pub(crate) fn is_own(&self) -> bool {
        self.comment.as_ref().is_some_and(|comment| comment.starts_with(COMMENT_PREFIX))
    }
}

fn action(expression: &ParsedExpression<'_>) -> Option<Action> {
    Some(match expression {
        ParsedExpression::Verdict(Verdict::Accept) => Action::Accept,
        ParsedExpression::Verdict(Verdict::Drop) => Action::Deny,
        ParsedExpression::Verdict(Verdict::Return) => Action::Return,
        ParsedExpression::Verdict(Verdict::Jump(chain)) => Action::Jump(chain.clone()),
        ParsedExpression::Verdict(Verdict::Goto(chain)) => Action::Goto(chain.clone()),
        ParsedExpression::Other { name, .. } if name == "reject" => Action::Deny,
        ParsedExpression::Other { name, data } if name == "target" && extension(data).0 == "REJECT" => Action::Deny,
        _ => return None,
    })
}

fn reach(mut rest: &[ParsedExpression<'_>]) -> RuleScope {
    const IPV4: &[u8] = &[2];
    let mut reach = RuleScope::All;
    loop {
        rest = match rest {
            [] => return reach,
            [
                ParsedExpression::Meta(meta::NFPROTO),
                ParsedExpression::Compare { op: Some(Op::Equal), with: IPV4 },
                rest @ ..,
            ] => rest,
            [
                ParsedExpression::Meta(meta::IIFNAME | meta::OIFNAME | meta::IIF | meta::OIF),
                ParsedExpression::Compare { op: Some(Op::Unequal), .. },
                rest @ ..,
            ] => {
                reach = RuleScope::Most;
                rest
            }
            [
                ParsedExpression::Ct(ct::STATE),
                ParsedExpression::Mask(mask),
                ParsedExpression::Compare { op, .. },
                rest @ ..,
            ] if has_new(mask) == (*op == Some(Op::Unequal)) => {
                reach = RuleScope::Most;
                rest
            }
            [one, rest @ ..] if !is_condition(one) => rest,
            _ => return RuleScope::Specific,
        }
    }
}

fn is_condition(expression: &ParsedExpression<'_>) -> bool {
    match expression {
        ParsedExpression::Verdict(_) => false,
        ParsedExpression::Other { name, data } => match name.as_ref() {
            "counter" | "log" | "reject" | "target" => false,
            "match" => extension(data).0 != "comment",
            _ => true,
        },
        _ => true,
    }
}

/// Whether a conntrack state mask includes NEW.
fn has_new(mask: &[u8]) -> bool {
    const NEW: u32 = 8;
    <[u8; 4]>::try_from(mask).is_ok_and(|mask| u32::from_ne_bytes(mask) & NEW != 0)
}

/// Extracts the comment from an iptables `comment` match.
fn iptables_comment(expression: &ParsedExpression<'_>) -> Option<String> {
    let ParsedExpression::Other { name, data } = expression else { return None };
    let (extension, text) = extension(data);
    (name == "match" && extension == "comment").then_some(text)
}

/// The name of an xtables extension, and its data as text.
fn extension(data: &[u8]) -> (String, String) {
    const NAME: u16 = 1;
    const SETTINGS: u16 = 3;
    let text = |wanted| attributes::find(data, wanted).map(attributes::text).unwrap_or_default();
    (text(NAME), text(SETTINGS))
}
