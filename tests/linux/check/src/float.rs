//! Checks the vector registers. A long computation that keeps its state in them is run twice, and the results are
//! compared.

const STEPS: u32 = 20_000;

/// Iterates the logistic map from a start that depends on the seed. It is chaotic, so one wrong bit in any step
/// changes the result.
fn orbit(seed: u64) -> [f64; 4] {
    let mut state = [0.1, 0.2, 0.3, 0.4].map(|start| start + seed as f64 * 1e-3);
    for _ in 0..STEPS {
        for value in &mut state {
            *value = 3.99 * *value * (1.0 - *value);
        }
    }
    state
}

/// Runs the same floating-point computation twice, and checks that the results are equal, bit for bit.
pub fn check(seed: u64) -> Result<(), String> {
    let (first, second) = (orbit(seed), orbit(std::hint::black_box(seed)));
    if first.map(f64::to_bits) == second.map(f64::to_bits) {
        Ok(())
    } else {
        Err(format!("vector registers: {first:?} and {second:?}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn floating_point_check_passes_and_its_result_depends_on_the_seed() {
        assert_eq!(check(1), Ok(()));
        assert_ne!(orbit(1).map(f64::to_bits), orbit(2).map(f64::to_bits));
    }
}
