//! Measures a server and its baseline in turns, so that whatever else the machine does meets both.

use std::time::Duration;

use super::{Measured, Sample, Scale, measure};
use crate::process::{Process, own_cpu};

/// Turns of each load; the median counts.
pub const TURNS: usize = 5;

/// A load, and the process that bears it.
pub struct Load<'a, F> {
    pub name: String,
    pub process: &'a Process,
    /// Runs the load for so long.
    pub run: F,
}

impl<F: FnMut(Duration) -> Sample> Load<'_, F> {
    fn turn(&mut self, time: Duration) -> Measured {
        let (server, own, wakeups) = (self.process.cpu(), own_cpu(), self.process.wakeups());
        let sample = (self.run)(time);
        let (server, own) = (self.process.cpu() - server, own_cpu() - own);
        let wakeups = self.process.wakeups().saturating_sub(wakeups) as f64 * 1e3 / sample.deliveries as f64;
        let note = format!("{wakeups:.1} thread wake-ups per 1,000");
        Measured { note, ..measure(self.name.clone(), sample, server, own) }
    }
}

/// The rows of a load and of its baseline: the turn with the median ratio of rates, and the median ratio of CPU.
pub fn in_turns(
    scale: &Scale,
    mut ours: Load<'_, impl FnMut(Duration) -> Sample>,
    mut base: Load<'_, impl FnMut(Duration) -> Sample>,
) -> [Measured; 2] {
    let mut pairs: Vec<[Measured; 2]> = (0..TURNS)
        .map(|_| {
            let base = base.turn(scale.turn());
            [ours.turn(scale.turn()), base]
        })
        .collect();
    let cpu = |[ours, base]: &[Measured; 2]| ours.cpu_per_million.unwrap() / base.cpu_per_million.unwrap();
    let cpu_of_floor = median(pairs.iter().map(cpu));
    let rate = |[ours, base]: &[Measured; 2]| ours.per_second.unwrap() / base.per_second.unwrap();
    pairs.sort_by(|a, b| rate(a).total_cmp(&rate(b)));
    let (least, most) = (rate(&pairs[0]), rate(&pairs[TURNS - 1]));
    let of_floor = Some(rate(&pairs[TURNS / 2]));
    let [ours, base] = pairs.swap_remove(TURNS / 2);
    let note = format!("{}; turns from {:.0} to {:.0} %", ours.note, least * 100.0, most * 100.0);
    [Measured { of_floor, cpu_of_floor: Some(cpu_of_floor), note, ..ours }, base]
}

pub fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}
