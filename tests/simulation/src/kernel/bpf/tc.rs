//! Runs the TC programs of a card on a packet, and carries out their helpers (bpf-helpers(7)).

use std::{
    net::{Ipv4Addr, SocketAddrV4},
    ops::ControlFlow::{self, Break, Continue},
    ptr,
    sync::LazyLock,
    time::Duration,
};

use aya_obj::generated::bpf_func_id;
use etherparse::IpNumber;
use nix::{errno::Errno, libc};

use super::{BpfObject, borrow_bytes, interpreter::run_function};
use crate::kernel::{
    CallResult, FileId, FileKind, HostId, Kernel, READABLE,
    net::{ETHERNET_HEADER_LEN, MTU, host::Route},
    packet::{Context, Direction, Packet, Verdict},
};

const MAX_FRAME_LEN: usize = 1 << 16;
const MAX_TAIL_CALLS: u32 = 33;
const JIFFY: Duration = Duration::from_millis(4);
const TCX_NEXT: i32 = -1;
const TCX_PASS: i32 = 0;
const TCX_REDIRECT: i32 = 7;

/// The address at which a program sees its frame. `__sk_buff` has only 32 bits for it.
static FRAME_ADDRESS: LazyLock<u32> = LazyLock::new(|| {
    let (address, protection) = (0x1000_0000_u32, libc::PROT_READ | libc::PROT_WRITE);
    let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_FIXED_NOREPLACE;
    // SAFETY: the call replaces no other mapping.
    let mapped = unsafe { libc::mmap(address as _, MAX_FRAME_LEN, protection, flags, -1, 0) };
    assert_eq!(mapped as usize, address as usize);
    address
});

/// `struct bpf_fib_lookup`.
#[repr(C)]
struct FibLookup {
    family: u8,
    protocol_and_ports: [u8; 5],
    length_or_mtu: u16,
    ifindex: u32,
    tos_and_source: [u32; 5],
    destination: [[u8; 4]; 4],
    table: u32,
    source_mac: [u8; 6],
    destination_mac: [u8; 6],
}

/// The state of one run of a program.
struct Run<'a> {
    kernel: &'a mut Kernel,
    host: HostId,
    context: *mut Context,
    is_observation: bool,
    redirect: Verdict,
    tail_calls: u32,
    /// The `struct bpf_sock` that a lookup has returned.
    socket: [u32; 20],
}

impl Kernel {
    /// Runs the programs on one hook of a card.
    pub(crate) fn run_hook(
        &mut self,
        (host, ifindex): (HostId, u32),
        direction: Direction,
        packet: &mut Packet,
    ) -> Verdict {
        packet.context.ifindex = ifindex;
        if matches!(direction, Direction::Ingress) {
            packet.context.ingress_ifindex = ifindex;
        }
        for link in self.hosts[host].cards[&ifindex].tcx_links[direction as usize].clone() {
            let program = self.link(link).program;
            match self.run_program(host, program, packet) {
                (TCX_NEXT, _) => {}
                (TCX_PASS, _) => break,
                (TCX_REDIRECT, redirect) => return redirect,
                _ => return Verdict::Drop,
            }
        }
        Verdict::Pass
    }

    /// Returns the program's result, and the redirect that it has asked for.
    pub(super) fn run_program(
        &mut self,
        host: HostId,
        program: FileId,
        packet: &mut Packet,
    ) -> (i32, Verdict) {
        packet.context.protocol = u16::from_ne_bytes([packet.frame[12], packet.frame[13]]).into();
        let mut run = Run {
            kernel: self,
            host,
            context: &raw mut packet.context,
            is_observation: packet.is_observation,
            redirect: Verdict::Drop,
            tail_calls: 0,
            socket: [0; 20],
        };
        run.replace_frame(&packet.frame);
        let result = run.run_program(program);
        run.frame().clone_into(&mut packet.frame);
        (result as i32, run.redirect)
    }
}

impl Run<'_> {
    fn run_program(&mut self, program: FileId) -> u64 {
        let FileKind::Bpf(BpfObject::Program { code, .. }) = &self.kernel.files[program].kind
        else {
            panic!("the file is no program");
        };
        let (code, arguments) = (code.clone(), [self.context as u64, 0, 0, 0, 0]);
        // SAFETY: the program expects a context, and the verifier checks the arguments of its helpers.
        unsafe {
            run_function(
                &code,
                0,
                arguments,
                &mut |number, arguments| match std::mem::transmute::<u32, bpf_func_id>(number) {
                    bpf_func_id::BPF_FUNC_tail_call => self.make_tail_call(arguments),
                    helper => {
                        let result = self.call_helper(helper, arguments);
                        Continue(result.unwrap_or_else(|errno| -(errno as i64) as u64))
                    }
                },
            )
        }
    }

    /// Runs the target of a tail call, whose result ends the calling function.
    fn make_tail_call(&mut self, [_, table, index, ..]: [u64; 5]) -> ControlFlow<u64, u64> {
        self.tail_calls += 1;
        assert!(self.tail_calls <= MAX_TAIL_CALLS);
        let target = (self.kernel.map(table as FileId)).look_up(&(index as u32).to_ne_bytes());
        // SAFETY: the values of an array of programs have four bytes.
        match target.map(|target| unsafe { *target.cast::<u32>() }) {
            None | Some(0) => Continue(0),
            Some(program) => Break(self.run_program(program as FileId)),
        }
    }

    fn context(&mut self) -> &mut Context {
        // SAFETY: the context outlives the run, and the program does not continue meanwhile.
        unsafe { &mut *self.context }
    }

    fn frame(&mut self) -> &mut [u8] {
        // SAFETY: the mapping is never removed, and is longer than any frame.
        unsafe { borrow_bytes((*FRAME_ADDRESS).into(), self.context().len as usize) }
    }

    fn replace_frame(&mut self, frame: &[u8]) {
        assert!(frame.len() <= MAX_FRAME_LEN);
        let (context, len) = (self.context(), frame.len() as u32);
        (context.len, context.data, context.data_end) = (len, *FRAME_ADDRESS, *FRAME_ADDRESS + len);
        self.frame().copy_from_slice(frame);
    }

    /// Inserts zeros at `offset`, or removes bytes there if `difference` is negative.
    fn resize_frame(&mut self, offset: usize, difference: isize) {
        let mut frame = self.frame().to_vec();
        let removed = offset..offset + difference.min(0).unsigned_abs();
        frame.splice(removed, vec![0; difference.max(0) as usize]);
        self.replace_frame(&frame);
    }

    fn frame_range(&mut self, offset: u64, len: u64) -> CallResult<&mut [u8]> {
        let (offset, len) = (offset as u32 as usize, len as u32 as usize);
        self.frame()
            .get_mut(offset..offset + len)
            .ok_or(Errno::EFAULT)
    }

    unsafe fn call_helper(&mut self, helper: bpf_func_id, arguments: [u64; 5]) -> CallResult<u64> {
        use bpf_func_id::*;
        const ROOM_AFTER_ETHERNET_HEADER: u32 = 1;
        let ([first, second, third, fourth, fifth], uptime) = (arguments, self.kernel.uptime());
        // SAFETY: the verifier has checked the pointers and their sizes.
        let borrow = |address, len: u64| unsafe { borrow_bytes(address, len as u32 as usize) };
        match helper {
            BPF_FUNC_map_lookup_elem | BPF_FUNC_map_update_elem | BPF_FUNC_map_delete_elem => {
                let map = self.kernel.map(first as FileId);
                let key = borrow(second, map.definition.key_size.into());
                match helper {
                    BPF_FUNC_map_lookup_elem => {
                        return Ok(map.look_up(key).map_or(0, |value| value as u64));
                    }
                    BPF_FUNC_map_delete_elem => map.delete(key)?,
                    _ => {
                        map.update(key, borrow(third, map.definition.value_size.into()), fourth)?;
                    }
                }
            }
            BPF_FUNC_ringbuf_output if self.is_observation => {}
            BPF_FUNC_ringbuf_output => {
                self.kernel
                    .map(first as FileId)
                    .output(borrow(second, third))?;
                self.kernel.notify(first as FileId, READABLE);
            }
            BPF_FUNC_ktime_get_ns | BPF_FUNC_ktime_get_boot_ns | BPF_FUNC_ktime_get_coarse_ns => {
                return Ok(uptime.as_nanos() as u64);
            }
            BPF_FUNC_jiffies64 => return Ok((uptime.as_nanos() / JIFFY.as_nanos()) as u64),
            BPF_FUNC_get_prandom_u32 => return Ok(self.kernel.rng.u32(..).into()),
            BPF_FUNC_skb_load_bytes => {
                borrow(third, fourth).copy_from_slice(self.frame_range(second, fourth)?);
            }
            BPF_FUNC_skb_store_bytes => self
                .frame_range(second, fourth)?
                .copy_from_slice(borrow(third, fourth)),
            BPF_FUNC_l4_csum_replace => {
                replace_checksum(
                    self.frame_range(second, 2)?,
                    third as u32,
                    fourth as u32,
                    fifth,
                );
            }
            BPF_FUNC_skb_change_type => self.context().packet_type = second as u32,
            BPF_FUNC_skb_change_head => self.resize_frame(0, second as u32 as isize),
            BPF_FUNC_skb_change_tail => {
                let (old, new) = (self.frame().len(), second as u32 as usize);
                self.resize_frame(old.min(new), new as isize - old as isize);
            }
            BPF_FUNC_skb_adjust_room => {
                let ip_header_len = if third as u32 == ROOM_AFTER_ETHERNET_HEADER {
                    0
                } else {
                    20
                };
                self.resize_frame(ETHERNET_HEADER_LEN + ip_header_len, second as i32 as isize);
            }
            BPF_FUNC_redirect | BPF_FUNC_redirect_neigh => {
                self.redirect = match helper {
                    BPF_FUNC_redirect => Verdict::Send(first as u32),
                    _ if second == 0 => Verdict::Route(None),
                    // The address follows the family in `struct bpf_redir_neigh`.
                    _ => Verdict::Route(Some(Ipv4Addr::from(
                        *borrow(second + 4, 4).first_chunk::<4>().unwrap(),
                    ))),
                };
                return Ok(TCX_REDIRECT as u64);
            }
            BPF_FUNC_fib_lookup => {
                // SAFETY: the second argument is a `struct bpf_fib_lookup`.
                return Ok(self.look_up_route(unsafe { &mut *(second as *mut _) }));
            }
            BPF_FUNC_sk_lookup_tcp => {
                return Ok(self.look_up_socket(IpNumber::TCP, borrow(second, third)));
            }
            BPF_FUNC_sk_lookup_udp => {
                return Ok(self.look_up_socket(IpNumber::UDP, borrow(second, third)));
            }
            // Frames are linear and untagged, their checksums are complete, and sockets are copies.
            BPF_FUNC_skb_pull_data
            | BPF_FUNC_skb_vlan_pop
            | BPF_FUNC_csum_level
            | BPF_FUNC_set_hash
            | BPF_FUNC_sk_release => {}
            _ => panic!("{helper:?} is not simulated"),
        }
        Ok(0)
    }

    fn look_up_route(&mut self, lookup: &mut FibLookup) -> u64 {
        const NOT_FORWARDED: u64 = 4;
        const NO_NEIGHBOUR: u64 = 7;
        const FRAGMENTATION_NEEDED: u64 = 8;
        let host = &self.kernel.hosts[self.host];
        let route = host.find_route(lookup.destination[0].into());
        let (Some(Route::Via { ifindex, next_hop }), libc::AF_INET) = (route, lookup.family.into())
        else {
            return NOT_FORWARDED;
        };
        if std::mem::replace(&mut lookup.length_or_mtu, MTU) > MTU {
            return FRAGMENTATION_NEEDED;
        }
        (lookup.ifindex, lookup.destination[0]) = (ifindex, next_hop.octets());
        let neighbour = host.neighbours.get(&(ifindex, next_hop));
        let Some(mac) = neighbour.and_then(|neighbour| neighbour.mac) else {
            return NO_NEIGHBOUR;
        };
        (lookup.source_mac, lookup.destination_mac) = (host.cards[&ifindex].mac, mac);
        0
    }

    /// Returns the address of a `struct bpf_sock` for the `struct bpf_sock_tuple` in `tuple`, or 0.
    fn look_up_socket(&mut self, protocol: IpNumber, tuple: &[u8]) -> u64 {
        const BOUND_ADDRESS_WORD: usize = 6;
        const STATE_WORD: usize = 18;
        let read_end = |end: usize| {
            let ip = Ipv4Addr::from(*tuple[4 * end..].first_chunk::<4>().unwrap());
            SocketAddrV4::new(
                ip,
                u16::from_be_bytes(*tuple[8 + 2 * end..].first_chunk().unwrap()),
            )
        };
        let found = self
            .kernel
            .find_receiver(self.host, protocol, read_end(0), read_end(1));
        found.map_or(0, |(bound, state)| {
            self.socket[BOUND_ADDRESS_WORD] = u32::from_ne_bytes(bound.octets());
            self.socket[STATE_WORD] = state as u32;
            ptr::from_mut(&mut self.socket) as u64
        })
    }
}

/// Updates an Internet checksum for a change of `from` to `to` (RFC 1624). Without a size in `flags`, `to` is
/// the difference.
fn replace_checksum(field: &mut [u8], from: u32, to: u32, flags: u64) {
    const SIZE_MASK: u64 = 0xf;
    const ZERO_MEANS_NONE: u64 = 1 << 5;
    let old = u16::from_ne_bytes([field[0], field[1]]);
    let removed = if flags & SIZE_MASK == 0 { 0 } else { !from };
    let mut sum = u64::from(!old) + u64::from(removed) + u64::from(to);
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    let new = match (flags & ZERO_MEANS_NONE != 0, old, !(sum as u16)) {
        (true, 0, _) => 0,
        (true, _, 0) => 0xffff,
        (_, _, new) => new,
    };
    field.copy_from_slice(&new.to_ne_bytes());
}
