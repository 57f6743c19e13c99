//! The commands of `bpf(2)`. A pin is a real file that holds the number of its object.

mod interpreter;
mod map;
pub(crate) mod tc;

use std::{
    ffi::{CStr, OsStr},
    fs,
    io::Write,
    os::unix::ffi::OsStrExt,
    ptr,
    rc::Rc,
    slice,
};

use aya_obj::generated::{
    BPF_PSEUDO_FUNC, BPF_PSEUDO_MAP_FD, BPF_PSEUDO_MAP_VALUE, bpf_attach_type, bpf_attr, bpf_cmd,
    bpf_link_type, bpf_map_type,
};
use nix::errno::Errno;

use self::{
    interpreter::{Instruction, LOAD_WIDE, assert_known_instructions},
    map::{Map, MapDefinition},
};
use super::{
    CallResult, FileId, FileKind, HostId, Kernel,
    packet::{Context, Direction, Packet},
};

pub(crate) enum BpfObject {
    Map(Map),
    Program { kind: u32, code: Rc<[Instruction]> },
    Link(Link),
    Btf,
}

/// A TCX link.
pub(crate) struct Link {
    host: HostId,
    ifindex: u32,
    direction: Direction,
    program: FileId,
    is_pinned: bool,
}

/// Returns `len` bytes of the caller's memory.
///
/// # Safety
///
/// The memory must be valid for as long as the result is used.
pub(crate) unsafe fn borrow_bytes<'a>(address: u64, len: usize) -> &'a mut [u8] {
    match len {
        0 => &mut [],
        // SAFETY: the caller guarantees the memory.
        _ => unsafe { slice::from_raw_parts_mut(address as *mut u8, len) },
    }
}

const fn attach_type_of(direction: Direction) -> u32 {
    match direction {
        Direction::Ingress => bpf_attach_type::BPF_TCX_INGRESS as u32,
        Direction::Egress => bpf_attach_type::BPF_TCX_EGRESS as u32,
    }
}

fn parse_attach_type(attach_type: u32) -> CallResult<Direction> {
    let mut directions = [Direction::Ingress, Direction::Egress].into_iter();
    (directions.find(|direction| attach_type_of(*direction) == attach_type)).ok_or(Errno::EINVAL)
}

fn to_errno(error: std::io::Error) -> Errno {
    Errno::try_from(error).unwrap()
}

impl Kernel {
    /// Carries out `bpf(2)` for a process on `host`.
    ///
    /// # Safety
    ///
    /// `attr` must be valid for `command`.
    pub(crate) unsafe fn call_bpf(
        &mut self,
        host: HostId,
        command: bpf_cmd,
        attr: &mut bpf_attr,
    ) -> CallResult {
        // SAFETY: each command uses the member of the union that the caller has filled for it.
        unsafe {
            match command {
                bpf_cmd::BPF_MAP_CREATE => {
                    let definition = *ptr::from_mut(attr).cast::<MapDefinition>();
                    self.open_file(FileKind::Bpf(BpfObject::Map(Map::new(definition))))
                }
                bpf_cmd::BPF_MAP_UPDATE_ELEM | bpf_cmd::BPF_MAP_DELETE_ELEM
                    if self.rng.u8(..100) < self.hosts[host].failing_map_write_percent =>
                {
                    Err(Errno::ENOMEM)
                }
                bpf_cmd::BPF_MAP_LOOKUP_ELEM
                | bpf_cmd::BPF_MAP_UPDATE_ELEM
                | bpf_cmd::BPF_MAP_DELETE_ELEM
                | bpf_cmd::BPF_MAP_GET_NEXT_KEY => self.access_element(command, attr).map(|()| 0),
                bpf_cmd::BPF_MAP_LOOKUP_BATCH => self.read_batch(attr),
                bpf_cmd::BPF_MAP_FREEZE => Ok(0),
                bpf_cmd::BPF_BTF_LOAD => self.open_file(FileKind::Bpf(BpfObject::Btf)),
                bpf_cmd::BPF_PROG_LOAD => self.load_program(attr),
                bpf_cmd::BPF_PROG_TEST_RUN => self.test_run(host, attr),
                bpf_cmd::BPF_OBJ_PIN | bpf_cmd::BPF_OBJ_GET => self.access_pin(command, attr),
                bpf_cmd::BPF_OBJ_GET_INFO_BY_FD => {
                    let words = self.describe(self.files.resolve(attr.info.bpf_fd as i32)?);
                    let info = borrow_bytes(attr.info.info, attr.info.info_len as usize);
                    for (target, word) in info.as_chunks_mut::<4>().0.iter_mut().zip(words) {
                        target.copy_from_slice(&word.to_ne_bytes());
                    }
                    Ok(0)
                }
                bpf_cmd::BPF_LINK_CREATE => self.create_link(host, attr),
                bpf_cmd::BPF_LINK_UPDATE => {
                    let program = attr.link_update.__bindgen_anon_1.new_prog_fd;
                    let link = self.files.resolve(attr.link_update.link_fd as i32)?;
                    self.link(link).program = self.files.resolve(program as i32)?;
                    Ok(0)
                }
                bpf_cmd::BPF_LINK_DETACH => {
                    let link = self.files.resolve(attr.link_detach.link_fd as i32)?;
                    self.link(link).is_pinned = false;
                    self.detach_unless_pinned(link);
                    Ok(0)
                }
                bpf_cmd::BPF_PROG_QUERY => self.query_programs(host, attr),
                _ => Err(Errno::EINVAL),
            }
        }
    }

    fn map(&mut self, file: FileId) -> &mut Map {
        match &mut self.files[file].kind {
            FileKind::Bpf(BpfObject::Map(map)) => map,
            _ => panic!("the file is no map"),
        }
    }

    fn link(&mut self, file: FileId) -> &mut Link {
        match &mut self.files[file].kind {
            FileKind::Bpf(BpfObject::Link(link)) => link,
            _ => panic!("the file is no link"),
        }
    }

    unsafe fn access_element(&mut self, command: bpf_cmd, attr: &bpf_attr) -> CallResult<()> {
        // SAFETY: the caller guarantees the attributes, with the sizes of the map's key and value.
        unsafe {
            let mut element = attr.__bindgen_anon_2;
            let program;
            let map = self.files.resolve(element.map_fd as i32)?;
            // An array of programs is given a descriptor, and keeps the program behind it.
            if self.map(map).definition.kind == bpf_map_type::BPF_MAP_TYPE_PROG_ARRAY as u32 {
                program = self
                    .files
                    .resolve(*(element.__bindgen_anon_1.value as *const i32))?
                    as u32;
                element.__bindgen_anon_1.value = &raw const program as u64;
            }
            let map = self.map(map);
            let (key_size, value_size) = (map.definition.key_size, map.definition.value_size);
            let key = (element.key != 0).then(|| &*borrow_bytes(element.key, key_size as usize));
            let argument = |size| borrow_bytes(element.__bindgen_anon_1.value, size as usize);
            match (command, key) {
                (bpf_cmd::BPF_MAP_GET_NEXT_KEY, _) => {
                    let next = map.find_next_key(key).ok_or(Errno::ENOENT)?;
                    argument(key_size).copy_from_slice(&next);
                    Ok(())
                }
                (_, None) => Err(Errno::EFAULT),
                (bpf_cmd::BPF_MAP_DELETE_ELEM, Some(key)) => map.delete(key),
                (bpf_cmd::BPF_MAP_UPDATE_ELEM, Some(key)) => {
                    map.update(key, argument(value_size), element.flags)
                }
                (_, Some(key)) => {
                    let value = map.look_up(key).ok_or(Errno::ENOENT)? as u64;
                    argument(value_size).copy_from_slice(borrow_bytes(value, value_size as usize));
                    Ok(())
                }
            }
        }
    }

    /// Reads the entries from a position on. The kernel's positions are as opaque as these.
    unsafe fn read_batch(&mut self, attr: &mut bpf_attr) -> CallResult {
        // SAFETY: the caller guarantees the attributes, with room for `count` entries.
        unsafe {
            let batch = &mut attr.batch;
            let map = self.map(self.files.resolve(batch.map_fd as i32)?);
            let (key_size, value_size) = (
                map.definition.key_size as usize,
                map.definition.value_size as usize,
            );
            let (first, room) = (
                (batch.in_batch as *const u32)
                    .as_ref()
                    .copied()
                    .unwrap_or(0),
                batch.count as usize,
            );
            let keys =
                std::iter::successors(map.find_next_key(None), |key| map.find_next_key(Some(key)));
            let keys = Vec::from_iter(keys.skip(first as usize).take(room));
            let values = keys.iter().flat_map(|key| {
                borrow_bytes(map.look_up(key).unwrap() as u64, value_size).to_vec()
            });
            borrow_bytes(batch.values, keys.len() * value_size)
                .copy_from_slice(&Vec::from_iter(values));
            borrow_bytes(batch.keys, keys.len() * key_size).copy_from_slice(&keys.concat());
            batch.count = keys.len() as u32;
            *(batch.out_batch as *mut u32) = first + batch.count;
            if keys.len() < room {
                Err(Errno::ENOENT)
            } else {
                Ok(0)
            }
        }
    }

    /// Stores a program, with its references to maps and functions resolved.
    unsafe fn load_program(&mut self, attr: &bpf_attr) -> CallResult {
        // SAFETY: the caller guarantees the attributes.
        let (kind, mut code) = unsafe {
            let load = attr.__bindgen_anon_3;
            let code = load.insns as *const Instruction;
            (
                load.prog_type,
                slice::from_raw_parts(code, load.insn_cnt as usize).to_vec(),
            )
        };
        assert_known_instructions(&code);
        for index in 0..code.len() {
            let (instruction, immediate) = (code[index], code[index].immediate);
            let value = match (instruction.opcode, instruction.source() as u32) {
                (LOAD_WIDE, BPF_PSEUDO_MAP_FD) => self.files.resolve(immediate)? as u64,
                (LOAD_WIDE, BPF_PSEUDO_MAP_VALUE) => {
                    let first = self.map(self.files.resolve(immediate)?).look_up(&[0; 4]);
                    first.ok_or(Errno::EINVAL)? as u64 + code[index + 1].immediate as u64
                }
                (LOAD_WIDE, BPF_PSEUDO_FUNC) => (index as i64 + 1 + i64::from(immediate)) as u64,
                _ => continue,
            };
            (code[index].immediate, code[index + 1].immediate) =
                (value as i32, (value >> 32) as i32);
        }
        let code = code.into();
        self.open_file(FileKind::Bpf(BpfObject::Program { kind, code }))
    }

    unsafe fn test_run(&mut self, host: HostId, attr: &mut bpf_attr) -> CallResult {
        // SAFETY: the caller guarantees the attributes. The context is a `__sk_buff`.
        unsafe {
            let test = &mut attr.test;
            let mut packet =
                Packet::new(borrow_bytes(test.data_in, test.data_size_in as usize).to_vec());
            packet.context = (test.ctx_in as *const Context).read_unaligned();
            let program = self.files.resolve(test.prog_fd as i32)?;
            test.retval = self.run_program(host, program, &mut packet).0 as u32;
            let output = borrow_bytes(test.data_out, test.data_size_out as usize);
            let output = output.get_mut(..packet.frame.len()).ok_or(Errno::ENOSPC)?;
            output.copy_from_slice(&packet.frame);
            test.data_size_out = output.len() as u32;
        }
        Ok(0)
    }

    unsafe fn access_pin(&mut self, command: bpf_cmd, attr: &bpf_attr) -> CallResult {
        // SAFETY: the caller guarantees the attributes.
        let (path, descriptor) = unsafe {
            let pin = attr.__bindgen_anon_4;
            (CStr::from_ptr(pin.pathname as *const _), pin.bpf_fd as i32)
        };
        let path = OsStr::from_bytes(path.to_bytes());
        if command == bpf_cmd::BPF_OBJ_GET {
            let number = fs::read_to_string(path).map_err(to_errno)?;
            return self.add_descriptor(number.parse().unwrap());
        }
        let file = self.files.resolve(descriptor)?;
        write!(fs::File::create_new(path).map_err(to_errno)?, "{file}").map_err(to_errno)?;
        if let FileKind::Bpf(BpfObject::Link(link)) = &mut self.files[file].kind {
            link.is_pinned = true;
        }
        Ok(0)
    }

    /// Returns the first words of an object's `bpf_map_info`, `bpf_prog_info` or `bpf_link_info`.
    fn describe(&self, file: FileId) -> Vec<u32> {
        let id = file as u32;
        match &self.files[file].kind {
            FileKind::Bpf(BpfObject::Map(Map {
                definition: map, ..
            })) => {
                vec![
                    map.kind,
                    id,
                    map.key_size,
                    map.value_size,
                    map.max_entries,
                    map.flags,
                ]
            }
            FileKind::Bpf(BpfObject::Program { kind, .. }) => vec![*kind, id],
            FileKind::Bpf(BpfObject::Link(link)) => {
                let (kind, program) =
                    (bpf_link_type::BPF_LINK_TYPE_TCX as u32, link.program as u32);
                vec![
                    kind,
                    id,
                    program,
                    0,
                    link.ifindex,
                    attach_type_of(link.direction),
                ]
            }
            _ => Vec::new(),
        }
    }

    unsafe fn create_link(&mut self, host: HostId, attr: &bpf_attr) -> CallResult {
        // SAFETY: the caller guarantees the attributes.
        let (program, ifindex, attach_type) = unsafe {
            let link = &attr.link_create;
            let program = link.__bindgen_anon_1.prog_fd as i32;
            (
                program,
                link.__bindgen_anon_2.target_ifindex,
                link.attach_type,
            )
        };
        let direction = parse_attach_type(attach_type)?;
        let link = self.files.create(FileKind::Bpf(BpfObject::Link(Link {
            host,
            ifindex,
            direction,
            program: self.files.resolve(program)?,
            is_pinned: false,
        })));
        let card = self.hosts[host]
            .cards
            .get_mut(&ifindex)
            .ok_or(Errno::ENODEV)?;
        card.tcx_links[direction as usize].push(link);
        self.add_descriptor(link)
    }

    /// Takes a link without a descriptor off its hook, unless a pin keeps it there.
    pub(super) fn detach_unless_pinned(&mut self, file: FileId) {
        if let FileKind::Bpf(BpfObject::Link(link)) = &self.files[file].kind
            && !link.is_pinned
            && let Some(card) = self.hosts[link.host].cards.get_mut(&link.ifindex)
        {
            card.tcx_links[link.direction as usize].retain(|other| *other != file);
        }
    }

    unsafe fn query_programs(&mut self, host: HostId, attr: &mut bpf_attr) -> CallResult {
        // SAFETY: the caller guarantees the attributes.
        unsafe {
            let query = &mut attr.query;
            let direction = parse_attach_type(query.attach_type)?;
            let card = self.hosts[host]
                .cards
                .get(&query.__bindgen_anon_1.target_ifindex);
            let links = card.ok_or(Errno::ENODEV)?.tcx_links[direction as usize].clone();
            let room = std::mem::replace(&mut query.__bindgen_anon_2.prog_cnt, links.len() as u32);
            let ids = borrow_bytes(query.prog_ids, 4 * room as usize);
            for (target, link) in ids.as_chunks_mut::<4>().0.iter_mut().zip(links) {
                target.copy_from_slice(&(self.link(link).program as u32).to_ne_bytes());
            }
        }
        Ok(0)
    }
}
