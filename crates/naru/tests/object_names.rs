//! Compares the names in the compiled kernel program with the golden files in `tests/formats`.
#![forbid(unsafe_code)]

use std::collections::BTreeSet;

use lb_common::stage;
use object::{Object, ObjectSection, ObjectSymbol, SymbolKind};

/// Returns the names of the entry programs. They are in sections named after their hooks, as the
/// programs of stages are. Functions are in `.text`.
fn list_entry_programs() -> BTreeSet<&'static str> {
    let elf = object::File::parse(lb_object::OBJECT).expect("the object is an ELF file");
    let symbols = elf.symbols();
    let symbols = symbols.filter(|symbol| symbol.is_global() && symbol.kind() == SymbolKind::Text);
    let names = symbols.filter_map(|symbol| {
        let section = elf.section_by_index(symbol.section_index()?).ok()?;
        (!section.name().ok()?.starts_with(".text")).then_some(symbol.name().ok()?)
    });
    names
        .filter(|name| stage::PROGRAMS.iter().all(|(stage, _)| stage != name))
        .collect()
}

#[test]
fn bpf_program_names_match_the_golden_file() {
    let golden = include_str!("../../../tests/formats/programs.txt");
    assert_eq!(list_entry_programs(), golden.lines().collect());
}

#[test]
fn the_embedded_object_has_btf_but_no_dwarf() {
    let elf = object::File::parse(lb_object::OBJECT).expect("the object is an ELF file");
    let size_of = |name| {
        elf.section_by_name(name)
            .map_or(0, |section| section.size())
    };
    assert!(size_of(".BTF") > 0 && size_of(".BTF.ext") > 0);
    assert_eq!(size_of(".debug_info") + size_of(".rel.debug_info"), 0);
}
