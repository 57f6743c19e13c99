//! Compares the names in the compiled kernel program with the golden files in `tests/formats`.
#![forbid(unsafe_code)]

use std::collections::BTreeSet;

use object::{Object, ObjectSection, ObjectSymbol, SymbolKind};

/// Returns the global symbols of one kind whose section's name passes the filter.
fn list_symbols(kind: SymbolKind, section_filter: fn(&str) -> bool) -> BTreeSet<&'static str> {
    let elf = object::File::parse(lb_object::OBJECT).expect("the object is an ELF file");
    let symbols = elf.symbols();
    let symbols = symbols.filter(|symbol| symbol.is_global() && symbol.kind() == kind);
    let names = symbols.filter_map(|symbol| {
        let section = elf.section_by_index(symbol.section_index()?).ok()?;
        section_filter(section.name().ok()?).then_some(symbol.name().ok()?)
    });
    names.collect()
}

#[test]
fn bpf_program_names_match_the_golden_file() {
    // The stage functions are in `.text`. Entry programs are in sections named after their hooks.
    let programs = list_symbols(SymbolKind::Text, |section| !section.starts_with(".text"));
    let golden = include_str!("../../../tests/formats/programs.txt");
    assert_eq!(programs, golden.lines().collect());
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

#[test]
fn bpf_object_defines_every_map_in_the_golden_list_of_pinned_maps() {
    let maps = list_symbols(SymbolKind::Data, |section| section.ends_with("maps"));
    for name in include_str!("../../../tests/formats/pinned-maps.txt").lines() {
        assert!(maps.contains(name), "{name} is not among {maps:?}");
    }
}
