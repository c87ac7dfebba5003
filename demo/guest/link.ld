/* The guest runs where it is loaded: at 1 MiB, identity mapped. */
OUTPUT_FORMAT(elf64-x86-64)
ENTRY(pvh_entry)

/* Nothing unwinds, but an unoptimised core still names this. */
PROVIDE(rust_eh_personality = 0);

PHDRS
{
    note PT_NOTE FLAGS(4);
    text PT_LOAD FLAGS(5);
    data PT_LOAD FLAGS(6);
}

SECTIONS
{
    . = 0x100000;
    .note.Xen : ALIGN(4) { KEEP(*(.note.Xen)) } :text :note
    .text : ALIGN(16) { *(.text.boot) *(.text .text.*) } :text
    .rodata : ALIGN(16) { *(.rodata .rodata.*) } :text
    . = ALIGN(4096);
    .data : { *(.data.page) *(.data .data.*) } :data
    .got : { *(.got .got.*) } :data
    ASSERT(. <= 0x180000, "the image is larger than IMAGE in demo/kvm/src/guest.rs")
    . = ALIGN(4096);
    .bss : { __bss_start = .; *(.bss .bss.*) *(COMMON) . = ALIGN(4096); __bss_end = .; } :data
    __image_end = .;
    /DISCARD/ : { *(.eh_frame .eh_frame_hdr .gcc_except_table*) *(.note.GNU-stack) *(.note.gnu*) *(.comment) }
}
