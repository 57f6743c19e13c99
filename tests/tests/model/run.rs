//! Runs one scenario through both the program and the reference model, and reports the first
//! difference.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Debug,
};

use lb_common::{Hook, Verdict};

use crate::{
    common::program::describe_frame_difference,
    loaded_program::{LoadedProgram, ProgramOutput, VerdictCounters},
    node,
    reference::{self, Input, ModelState, Outcome, entries, internal::process_veth_frame},
    scenario::{Entry, Step},
    wire::Tuple,
};

/// The right shift that converts nanoseconds into ticks of the flow clock (about 1.07 s each).
const TICK_SHIFT: u32 = 30;

/// A mismatch between the program and the reference model.
#[derive(Clone, Debug)]
pub(crate) struct Difference {
    /// The index of the step at which the mismatch was detected.
    pub(crate) step_index: usize,
    /// A one-line description of the mismatch.
    pub(crate) summary: String,
    /// The expected and actual values in full.
    pub(crate) detail: String,
}

/// A scenario in progress: the loaded program and the model state that must match it.
pub(crate) struct ScenarioRun<'a> {
    pub(crate) program: &'a mut LoadedProgram,
    pub(crate) model: ModelState,
    expected_verdicts: VerdictCounters,
    initial_verdicts: VerdictCounters,
    steps_run: usize,
    /// Whether verdict counters are compared after every packet instead of only at the end.
    check_every_packet: bool,
}

impl<'a> ScenarioRun<'a> {
    /// Starts a scenario with no services and empty flow tables.
    pub(crate) fn new(program: &'a mut LoadedProgram, check_every_packet: bool) -> Self {
        program.clear_services_and_flows();
        let mut state = ModelState::default();
        // Load the agent's maps now, because their leftover contents also affect scenarios that
        // configure no services.
        state.load_agent_maps(program.agent_map_snapshot());
        Self {
            initial_verdicts: program.verdict_counters(),
            program,
            model: state,
            expected_verdicts: VerdictCounters::new(),
            steps_run: 0,
            check_every_packet,
        }
    }

    /// Applies one step to the program and to the model. Returns the counted verdict and its
    /// hook, if any.
    pub(crate) fn run_step(&mut self, step: &Step) -> Result<Option<(Verdict, Hook)>, Difference> {
        self.steps_run += 1;
        match step {
            Step::Packet { entry, frame } => {
                return self.run_packet(entry.in_variant(self.program.variant, frame), frame);
            }
            Step::SetServices(services) => {
                let image = self.program.apply_services(services);
                self.model
                    .apply_services(services, &image, self.program.agent_map_snapshot());
                return Ok(None);
            }
            Step::Wait(time) => {
                self.program.wait(*time);
                return Ok(None);
            }
            Step::EndDrainWindow => self.program.end_drain_window(),
            Step::ScanFlowTable => self.program.simulate_flow_table_scan(),
            Step::TakeOverVips => self.program.take_over_vips(),
        }
        self.model
            .load_agent_maps(self.program.agent_map_snapshot());
        Ok(None)
    }

    fn run_packet(
        &mut self,
        entry: Entry,
        frame: &[u8],
    ) -> Result<Option<(Verdict, Hook)>, Difference> {
        let hook = entry.hook();
        let input = Input {
            variant: self.program.variant,
            hook,
            device: node::find_device(match entry {
                Entry::Interface(_, device) => device,
                Entry::Veth(..) => "pods",
            }),
            frame,
            now: (self.program.now.as_nanos() >> TICK_SHIFT) as u32,
        };
        let output = self.program.run_on_frame(entry, frame);
        let program_flow = |tuple: &Tuple| self.program.flow_entry(tuple);
        let model = &mut self.model;
        (model.failures.avoidance).set_time(self.program.now.as_nanos() as u64);
        let outcome = match entry {
            Entry::Interface(..) => reference::process_frame(model, &input, &program_flow),
            Entry::Veth(program, veth) => {
                process_veth_frame(model, (program, veth), &input, &program_flow)
            }
        };
        let outcome = match outcome {
            Ok(outcome) => outcome,
            Err(violation) => {
                return Err(
                    self.mismatch_error(&violation, format!("  program {:?}", output.action))
                );
            }
        };
        if let Some(bytes) = outcome.counted_bytes {
            let counts = self
                .expected_verdicts
                .entry((hook, outcome.verdict))
                .or_default();
            counts.0 += 1;
            counts.1 += bytes as u64;
        }
        if let Some(summary) = find_output_mismatch(&outcome, &output) {
            let actual =
                self.describe_unexpected_verdicts(&self.initial_verdicts, &self.expected_verdicts);
            let detail = describe_outcomes(entry, &outcome, &output, &actual);
            return Err(self.mismatch_error(&summary, detail));
        }
        if self.check_every_packet
            && let Err(mut difference) = self.compare_verdict_counters()
        {
            let detail = describe_outcomes(entry, &outcome, &output, "");
            difference.detail = format!("{}\n{detail}", difference.detail);
            return Err(difference);
        }
        Ok(outcome.counted_bytes.map(|_| (outcome.verdict, hook)))
    }

    fn mismatch_error(&self, summary: &str, detail: String) -> Difference {
        Difference {
            step_index: self.steps_run - 1,
            summary: summary.into(),
            detail,
        }
    }

    /// Compares all tables and counters of the program with those of the model.
    pub(crate) fn compare_final_state(self) -> Result<(), Difference> {
        self.compare_verdict_counters()?;
        // A flow table entry stores only the low 24 bits of the expiry tick.
        let flows = self.model.flows.iter().map(|(tuple, flow)| {
            let expires = flow.expiry_tick & 0xff_ffff;
            (
                *tuple,
                entries::Flow {
                    expiry_tick: expires,
                    ..*flow
                },
            )
        });
        self.compare_maps("flows", &flows.collect(), &self.program.flow_entries())?;
        self.compare_maps(
            "replies",
            &self.model.replies,
            &self.program.reply_entries(),
        )?;
        self.compare_maps(
            "pod IP connections",
            &self.model.pod_ip_connections,
            &self.program.pod_ip_entries(),
        )?;
        self.compare_maps(
            "fragments",
            &self.model.fragments,
            &self.program.fragment_entries(),
        )?;
        // Ignore the affinity entries of deleted services.
        let (mut expected, mut actual) =
            (self.model.affinity.clone(), self.program.affinity_entries());
        for affinity in [&mut expected, &mut actual] {
            affinity.retain(|(service, _), _| self.model.slot_tables.contains_key(service));
        }
        self.compare_maps("affinities", &expected, &actual)?;
        let services = self.model.service_stats.keys();
        let actual = services.map(|&index| (index, self.program.service_stats(index)));
        self.compare_maps(
            "service counters",
            &self.model.service_stats,
            &actual.collect(),
        )?;
        let backends = self.model.backend_stats.keys();
        let actual = backends.map(|&id| (id, self.program.backend_stats(id)));
        self.compare_maps(
            "backend counters",
            &self.model.backend_stats,
            &actual.collect(),
        )
    }

    fn compare_verdict_counters(&self) -> Result<(), Difference> {
        let actual = verdict_deltas(&self.initial_verdicts, &self.program.verdict_counters());
        self.compare_maps("verdict counters", &self.expected_verdicts, &actual)
    }

    fn describe_unexpected_verdicts(
        &self,
        before: &VerdictCounters,
        expected: &VerdictCounters,
    ) -> String {
        let actual = verdict_deltas(before, &self.program.verdict_counters());
        let differs = |key: &(Hook, Verdict)| expected.get(key) != actual.get(key);
        let differing = actual.keys().filter(|key| differs(key));
        differing
            .map(|(hook, verdict)| format!("{} {verdict} ", hook.name()))
            .collect()
    }

    fn compare_maps<K: Ord + Debug, V: PartialEq + Debug>(
        &self,
        label: &str,
        expected: &BTreeMap<K, V>,
        actual: &BTreeMap<K, V>,
    ) -> Result<(), Difference> {
        if expected == actual {
            return Ok(());
        }
        let keys: BTreeSet<_> = expected.keys().chain(actual.keys()).collect();
        let mut detail = String::new();
        for key in keys {
            let (model_value, program_value) = (expected.get(key), actual.get(key));
            if model_value != program_value {
                detail += &format!(
                    "  {key:?}\n    reference {model_value:?}\n    program   {program_value:?}\n"
                );
            }
        }
        Err(self.mismatch_error(&format!("{label} differ"), detail))
    }
}

/// Returns the nonzero increases of the verdict counters between two readings.
fn verdict_deltas(before: &VerdictCounters, after: &VerdictCounters) -> VerdictCounters {
    after
        .iter()
        .map(|(key, (packets, bytes))| {
            let (old_packets, old_bytes) = before.get(key).copied().unwrap_or_default();
            (*key, (packets - old_packets, bytes - old_bytes))
        })
        .filter(|(_, (packets, _))| *packets > 0)
        .collect()
}

/// Returns a summary of the mismatch if the program's action or output bytes differ from the
/// model's.
fn find_output_mismatch(outcome: &Outcome, output: &ProgramOutput) -> Option<String> {
    let (verdict, expected) = (outcome.verdict, &outcome.output);
    if outcome.action != output.action {
        return Some(format!(
            "{verdict}: expected {:?}, got {:?}",
            outcome.action, output.action
        ));
    }
    let mut actual = output.bytes.clone();
    for &offset in &expected.either_zero_offsets {
        // 0x0000 and 0xffff both represent zero in one's complement arithmetic.
        if actual.get(offset..offset + 2) == Some(&[0xff; 2][..])
            && expected.bytes[offset..offset + 2] == [0; 2]
        {
            actual[offset..offset + 2].fill(0);
        }
    }
    (actual != expected.bytes).then(|| format!("{verdict}: output bytes differ"))
}

/// Formats the results of the model and the program for one packet, with the offsets at which their
/// bytes differ.
fn describe_outcomes(
    entry: Entry,
    outcome: &Outcome,
    output: &ProgramOutput,
    counted_verdicts: &str,
) -> String {
    format!(
        "  {entry}\n  reference {} {:?}\n  program   {counted_verdicts}{:?}\n{}",
        outcome.verdict,
        outcome.action,
        output.action,
        describe_frame_difference(&outcome.output.bytes, &output.bytes),
    )
}

/// Runs a complete scenario.
pub(crate) fn run_scenario(program: &mut LoadedProgram, steps: &[Step]) -> Result<(), Difference> {
    let mut run = ScenarioRun::new(program, true);
    for step in steps {
        run.run_step(step)?;
    }
    run.compare_final_state()
}
