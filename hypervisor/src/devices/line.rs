//! Level-triggered interrupt lines, from the devices to the interrupt controllers.
//!
//! ```text
//! INTA..INTD of a slot --> PIRQA..PIRQD --(routed by the ISA bridge)--+
//! an ISA device ------------------------------------------------------+--> IRQ 0..15: PIC and I/O APIC
//! ```
//!
//! An IRQ is high while any line that reaches it is. Levels are not saved: each device sets its line again when it is
//! restored, which happens before the interrupt controllers are restored.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use crate::kvm::IrqRouter;

const ISA_IRQS: usize = 16;
/// The number of PCI interrupt inputs of the ISA bridge.
pub const PIRQS: usize = 4;

/// The PIRQ that a pin of a slot is wired to; INTA is pin 1. SeaBIOS and OVMF assume this wiring.
pub const fn pirq_of(slot: usize, pin: u8) -> usize {
    (slot + pin as usize + 2) % PIRQS
}

/// One device's interrupt output. The line is lowered when this is dropped.
pub struct Line {
    level: AtomicBool,
    wire: Option<(Arc<Interrupts>, usize)>,
}

impl Line {
    /// Creates a line that is connected to no IRQ, and only remembers its level.
    pub fn unconnected() -> Self {
        Self { level: AtomicBool::new(false), wire: None }
    }

    /// Raises or lowers the line. Setting the level that it already has does nothing.
    pub fn set(&self, level: bool) {
        let Some((interrupts, input)) = &self.wire else {
            return self.level.store(level, Ordering::SeqCst);
        };
        let mut wiring = interrupts.wiring.lock();
        if self.level.swap(level, Ordering::SeqCst) != level {
            let raised = &mut wiring.raised[*input];
            *raised = if level { *raised + 1 } else { *raised - 1 };
            interrupts.update(&mut wiring);
        }
    }

    pub fn is_set(&self) -> bool {
        self.level.load(Ordering::SeqCst)
    }
}

impl Drop for Line {
    fn drop(&mut self) {
        self.set(false);
    }
}

#[derive(Default)]
struct Wiring {
    /// For each ISA IRQ and then each PIRQ, the number of device lines that are wired to it and are high.
    raised: [u32; ISA_IRQS + PIRQS],
    routes: [Option<u8>; PIRQS],
    /// The levels that the interrupt controllers were last given.
    levels: [bool; ISA_IRQS],
}

/// Combines all lines of a machine into the levels of the ISA IRQs.
pub struct Interrupts {
    wiring: Mutex<Wiring>,
    set_irq: Box<dyn Fn(u32, bool) + Send + Sync>,
}

impl Interrupts {
    /// `set_irq` is called with each IRQ whose level changes.
    pub fn new(set_irq: impl Fn(u32, bool) + Send + Sync + 'static) -> Arc<Self> {
        Arc::new(Self { wiring: Mutex::default(), set_irq: Box::new(set_irq) })
    }

    /// Creates the interrupt wiring of a real VM, which passes each IRQ level to KVM through `router`.
    pub fn of(router: Arc<IrqRouter>) -> Arc<Self> {
        Self::new(move |irq, level| {
            if let Err(error) = router.set_line(irq, level) {
                tracing::error!(%error, irq, "cannot set an interrupt line");
            }
        })
    }

    /// Creates an interrupt line that drives an ISA IRQ, 0 to 15.
    pub fn isa(self: &Arc<Self>, irq: u32) -> Line {
        assert!((irq as usize) < ISA_IRQS);
        self.line(irq as usize)
    }

    /// Creates an interrupt line for a pin of a PCI slot; INTA is pin 1.
    pub fn intx(self: &Arc<Self>, slot: usize, pin: u8) -> Line {
        self.line(ISA_IRQS + pirq_of(slot, pin))
    }

    /// Connects each PIRQ to an ISA IRQ, or to none.
    pub fn route(&self, routes: [Option<u8>; PIRQS]) {
        let mut wiring = self.wiring.lock();
        wiring.routes = routes;
        self.update(&mut wiring);
    }

    fn line(self: &Arc<Self>, input: usize) -> Line {
        Line { level: AtomicBool::new(false), wire: Some((Arc::clone(self), input)) }
    }

    fn update(&self, wiring: &mut Wiring) {
        let Wiring { raised, routes, levels } = wiring;
        let (isa, pci) = raised.split_at(ISA_IRQS);
        for (irq, (level, lines)) in (0u8..).zip(levels.iter_mut().zip(isa)) {
            let mut pirqs = routes.iter().zip(pci);
            let is_high = *lines > 0 || pirqs.any(|(to, lines)| *to == Some(irq) && *lines > 0);
            if std::mem::replace(level, is_high) != is_high {
                (self.set_irq)(u32::from(irq), is_high);
            }
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::sync::mpsc;

    use super::*;

    /// Returns interrupts for a test, and a function that lists the level changes since its last call.
    pub(crate) fn recorded() -> (Arc<Interrupts>, impl Fn() -> Vec<(u32, bool)>) {
        let (sender, changes) = mpsc::channel();
        let interrupts = Interrupts::new(move |irq, level| {
            let _sent = sender.send((irq, level));
        });
        (interrupts, move || changes.try_iter().collect())
    }

    #[test]
    fn a_shared_irq_is_high_until_its_last_line_is_lowered() {
        let (interrupts, changes) = recorded();
        interrupts.route([Some(10), Some(10), None, None]);
        let lines = [interrupts.intx(1, 1), interrupts.intx(5, 1), interrupts.intx(2, 1)];
        let isa = interrupts.isa(10);
        lines.iter().chain([&isa, &isa]).for_each(|line| line.set(true));
        assert_eq!(changes(), [(10, true)]);
        lines.iter().for_each(|line| line.set(false));
        assert_eq!(changes(), []);
        drop(isa);
        assert_eq!(changes(), [(10, false)]);
    }

    #[test]
    fn a_raised_intx_line_moves_to_the_new_irq_when_rerouted() {
        let (interrupts, changes) = recorded();
        let line = interrupts.intx(1, 4);
        line.set(true);
        assert_eq!(changes(), []);
        interrupts.route([None, None, None, Some(11)]);
        assert_eq!(changes(), [(11, true)]);
        interrupts.route([None, None, None, Some(5)]);
        assert_eq!(changes(), [(5, true), (11, false)]);
    }
}
