//! The machines that are connected to this server for instructions. Each has one stream. A change of the plan wakes only
//! the streams whose instruction has changed.

use super::protocol::{Facts, Instruction, Message, Survey};
use super::resources::UpgradePlan;
use futures::{Stream, stream};
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// How long a survey waits for the machines' facts.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Default)]
pub(super) struct Listeners {
    state: Mutex<State>,
    /// Held during a survey.
    surveying: tokio::sync::Mutex<()>,
    /// Notified when facts arrive or a stream ends.
    progress: Notify,
}

#[derive(Default)]
struct State {
    plan: Option<Arc<UpgradePlan>>,
    /// Wakes each machine's stream.
    streams: HashMap<String, Arc<Notify>>,
    survey: Option<Arc<Survey>>,
    facts: BTreeMap<String, Facts>,
}

/// One machine's stream.
struct Listener {
    listeners: Arc<Listeners>,
    machine: String,
    wake: Arc<Notify>,
    /// The last instruction that was sent.
    instruction: Option<Option<Instruction>>,
    /// The last survey that was sent.
    survey: Option<Arc<Survey>>,
}

impl Listeners {
    pub(super) fn plan(&self) -> Option<Arc<UpgradePlan>> {
        self.state.lock().plan.clone()
    }

    pub(super) fn set_plan(&self, plan: Option<Arc<UpgradePlan>>) {
        let mut state = self.state.lock();
        let before = std::mem::replace(&mut state.plan, plan.clone());
        match (before, plan) {
            (Some(before), Some(plan)) if Instruction::new(&before, "") == Instruction::new(&plan, "") => {
                let changed = before.status.admitted.symmetric_difference(&plan.status.admitted);
                changed.filter_map(|machine| state.streams.get(machine)).for_each(|wake| wake.notify_one());
            }
            _ => state.streams.values().for_each(|wake| wake.notify_one()),
        }
    }

    /// The messages for a machine. It ends the machine's earlier stream.
    pub(super) fn listen(self: &Arc<Self>, machine: String) -> impl Stream<Item = Message> + Send + use<> {
        let wake = Arc::new(Notify::new());
        if let Some(earlier) = self.state.lock().streams.insert(machine.clone(), wake.clone()) {
            earlier.notify_one();
        }
        let listener = Listener { listeners: self.clone(), machine, wake, instruction: None, survey: None };
        stream::unfold(listener, |mut listener| async move {
            while listener.is_current() {
                if let Some(message) = listener.next_message() {
                    return Some((message, listener));
                }
                listener.wake.notified().await;
            }
            None
        })
    }

    /// Sends a survey to all connected machines, and returns the facts that arrive in time.
    pub(super) async fn survey(&self, survey: Survey) -> BTreeMap<String, Facts> {
        let _turn = self.surveying.lock().await;
        self.start_survey(survey);
        let complete = async {
            while !self.has_all_facts() {
                self.progress.notified().await;
            }
        };
        if tokio::time::timeout(SURVEY_TIMEOUT, complete).await.is_err() {
            tracing::debug!("not all machines responded to the upgrade check");
        }
        let mut state = self.state.lock();
        state.survey = None;
        std::mem::take(&mut state.facts)
    }

    fn start_survey(&self, survey: Survey) {
        let mut state = self.state.lock();
        (state.survey, state.facts) = (Some(Arc::new(survey)), BTreeMap::new());
        state.streams.values().for_each(|wake| wake.notify_one());
    }

    fn has_all_facts(&self) -> bool {
        let state = self.state.lock();
        state.facts.len() >= state.streams.len() && state.streams.keys().all(|name| state.facts.contains_key(name))
    }

    pub(super) fn record(&self, machine: String, facts: Facts) {
        let mut state = self.state.lock();
        if state.survey.is_some() {
            state.facts.insert(machine, facts);
            self.progress.notify_one();
        }
    }
}

impl Listener {
    fn is_current(&self) -> bool {
        self.listeners.state.lock().streams.get(&self.machine).is_some_and(|wake| Arc::ptr_eq(wake, &self.wake))
    }

    fn next_message(&mut self) -> Option<Message> {
        let state = self.listeners.state.lock();
        let instruction = state.plan.as_ref().map(|plan| Instruction::new(plan, &self.machine));
        if self.instruction.as_ref() != Some(&instruction) {
            self.instruction = Some(instruction.clone());
            return Some(Message::Instruction(instruction));
        }
        let survey = state.survey.as_ref()?;
        let sent = self.survey.replace(survey.clone());
        sent.is_none_or(|sent| !Arc::ptr_eq(&sent, survey)).then(|| Message::Survey(Survey::clone(survey)))
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        let mut state = self.listeners.state.lock();
        if state.streams.get(&self.machine).is_some_and(|wake| Arc::ptr_eq(wake, &self.wake)) {
            state.streams.remove(&self.machine);
            self.listeners.progress.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::resources::{PLAN, PlanSpec, PlanStatus};
    use futures::{FutureExt as _, StreamExt as _};

    fn plan(admitted: &[&str]) -> Option<Arc<UpgradePlan>> {
        let admitted = admitted.iter().map(|&name| name.to_owned()).collect();
        let status = PlanStatus { observed_generation: 1, active: true, admitted, ..PlanStatus::default() };
        let mut plan = UpgradePlan::new(PLAN, PlanSpec::default(), status);
        plan.metadata.generation = Some(1);
        Some(Arc::new(plan))
    }

    #[tokio::test]
    async fn a_machine_gets_only_its_own_changes() {
        let listeners = Arc::new(Listeners::default());
        listeners.set_plan(plan(&[]));
        let [mut a, mut b] = ["a", "b"].map(|name| listeners.listen(name.to_owned()).boxed());
        for stream in [&mut a, &mut b] {
            assert!(matches!(
                stream.next().await,
                Some(Message::Instruction(Some(Instruction { admitted: false, .. })))
            ));
            assert!(stream.next().now_or_never().is_none());
        }
        listeners.set_plan(plan(&["a"]));
        assert!(matches!(a.next().await, Some(Message::Instruction(Some(Instruction { admitted: true, .. })))));
        assert!(b.next().now_or_never().is_none());
        listeners.set_plan(None);
        assert!(matches!(b.next().await, Some(Message::Instruction(None))));
    }

    #[tokio::test]
    async fn a_machine_has_one_stream() {
        let listeners = Arc::new(Listeners::default());
        let [mut first, second] = ["a", "a"].map(|name| listeners.listen(name.to_owned()).boxed());
        assert!(first.next().await.is_none());
        assert_eq!(listeners.state.lock().streams.len(), 1);
        drop(second);
        assert!(listeners.state.lock().streams.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_survey_ends_without_the_machines_that_do_not_respond() {
        let listeners = Arc::new(Listeners::default());
        let [mut a, _silent] = ["a", "b"].map(|name| listeners.listen(name.to_owned()).boxed());
        let respond = async {
            while !matches!(a.next().await, Some(Message::Survey(_))) {}
            listeners.record("a".to_owned(), Facts::default());
        };
        let (facts, ()) = tokio::join!(listeners.survey(Survey::default()), respond);
        assert_eq!(facts.keys().collect::<Vec<_>>(), ["a"]);
    }
}
