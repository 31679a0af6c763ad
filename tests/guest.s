# The guest of hosts.sh: a boot sector, which starts in a moment even under emulation. It writes numbered records to its
# disk through the BIOS, and reports on the first serial port, in hexadecimal:
#   F NNNN   at boot: the records 1 to NNNN are there
#   W NNNN   this record was written
#   E NNNN   I/O error
#   H NNNN   it has written SHUTDOWN_RECORDS more after the power button was pressed, and turns itself off
        .code16
        .set RECORD, 0x8000
        .set PM1_STATUS, 0x600
        .set PM1_ENABLE, 0x602
        .set PM1_CONTROL, 0x604
        .set POWER_BUTTON, 0x100

        xor %ax, %ax
        mov %ax, %ds
        mov %ax, %es
        mov %ax, %ss
        mov $0x7c00, %sp
        cld
        mov $PM1_ENABLE, %dx
        mov $POWER_BUTTON, %ax
        out %ax, %dx
        xor %bx, %bx                    # The number of the record, which is also each of its words.
find:   inc %bx
        mov $0x42, %ah
        call transfer
        call record
        repe scasw
        je find
        dec %bx
        mov $'F', %al
        call report
run:    call write
        mov $PM1_STATUS, %dx
        in %dx, %ax
        test $POWER_BUTTON, %ax
        jz run
ending: call write
        decw left
        jnz ending
        mov $'H', %al
        call report
        mov $PM1_CONTROL, %dx
        mov $0x2000, %ax
        out %ax, %dx
stop:   hlt
        jmp stop

# Writes the next record, and sleeps for four ticks of 55 ms.
write:  inc %bx
        call record
        rep stosw
        mov $0x43, %ah
        call transfer
        mov $'W', %al
        call report
        sti
        .rept 4
        hlt
        .endr
        ret

record: mov %bx, %ax
        mov $RECORD, %di
        mov $256, %cx
        ret

# Reads or writes the record, as %ah says. Each has its own block of 4 KiB.
transfer:
        movzwl %bx, %ecx
        shl $3, %ecx
        mov %ecx, sector
        mov $0, %al
        mov $0x80, %dl
        mov $packet, %si
        int $0x13
        jnc 1f
        mov $'E', %al
        call report
        jmp stop
1:      ret

report: mov $0x3f8, %dx
        out %al, %dx
        mov $' ', %al
        out %al, %dx
        mov $4, %cx
1:      rol $4, %bx
        mov %bl, %al
        and $15, %al
        cmp $10, %al
        sbb $0x69, %al
        das
        out %al, %dx
        loop 1b
        mov $'\n', %al
        out %al, %dx
        ret

left:   .word SHUTDOWN_RECORDS
packet: .word 16, 1, RECORD, 0
sector: .quad 0
        .org 510
        .word 0xaa55
