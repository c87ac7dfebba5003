//! Reads the replies of agents and controllers of releases 0.1 and 0.2, which give some facts only as text.
//! `bellwether_core::legacy` reads what they have stored.

use bellwether_proto::v1;
use bellwether_types::vm::Spec;

/// The error for Raft calls from a removed controller. Older releases recognize it by this exact text.
pub const REMOVED: &str = "the calling controller was removed from the cluster";

/// Infers from its text what an `Agent.Inspect` problem is about, such as which file.
pub fn inspect_problem(spec: &Spec, text: String) -> v1::InspectProblem {
    let files = spec.kernel.iter().chain(&spec.initrd).chain(spec.disks.iter().map(|it| &it.path));
    let path =
        files.map(|it| it.display().to_string()).find(|it| text.contains(&format!("`{it}`")));
    let is_about_nic =
        path.is_none() && ["bridge `", "tap device `"].iter().any(|it| text.contains(it));
    v1::InspectProblem { text, path: path.unwrap_or_default(), is_about_nic }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_in_a_legacy_problem_is_not_mistaken_for_a_nic() {
        let (name, kernel) = ("bridge".into(), "/bridge".into());
        let spec = v1::VmSpec { name, vcpus: 1, memory_mib: 64, kernel, ..Default::default() };
        let spec = Spec::try_from(spec).unwrap();
        let read = |text: &str| {
            let problem = inspect_problem(&spec, format!("VM bridge: {text}"));
            (problem.path, problem.is_about_nic)
        };
        assert_eq!(read("kernel `/bridge`: does not exist"), ("/bridge".to_owned(), false));
        assert_eq!(read("cannot boot from disk"), (String::new(), false));
        assert_eq!(read("this node has no bridge `br0`"), (String::new(), true));
    }
}
