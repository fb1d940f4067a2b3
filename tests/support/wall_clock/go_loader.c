/* Runs the static x86-64 Go executable PROGRAM in this process, so that LD_PRELOAD applies to it.
 *
 * Go reads the time through a function pointer, at the address CLOCK_POINTER. It normally points
 * into the kernel's vDSO, but keeps the value that is set here if the process seems to have none.
 */

#include <elf.h>
#include <err.h>
#include <fcntl.h>
#include <sys/mman.h>
#include <time.h>
#include <unistd.h>

static void read_at(int file, void *buffer, ssize_t size, off_t position) {
  if (pread(file, buffer, size, position) != size) err(1, "cannot read %s", PROGRAM);
}

int main(int argc, char **argv, char **environment) {
  int file = open(PROGRAM, O_RDONLY);
  Elf64_Ehdr header;
  read_at(file, &header, sizeof header, 0);
  for (int index = 0; index < header.e_phnum; index++) {
    Elf64_Phdr segment;
    read_at(file, &segment, sizeof segment, header.e_phoff + index * sizeof segment);
    if (segment.p_type != PT_LOAD) continue;
    void *memory = mmap((void *)segment.p_vaddr, segment.p_memsz, PROT_READ | PROT_WRITE | PROT_EXEC,
                        MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED_NOREPLACE, -1, 0);
    if (memory == MAP_FAILED) err(1, "cannot map %s", PROGRAM);
    read_at(file, memory, segment.p_filesz, segment.p_offset);
  }
  close(file);

  /* The auxiliary vector follows the environment. */
  while (*environment++) continue;
  for (Elf64_auxv_t *entry = (void *)environment; entry->a_type != AT_NULL; entry++) {
    if (entry->a_type == AT_SYSINFO_EHDR) entry->a_type = AT_IGNORE;
  }
  *(void **)CLOCK_POINTER = clock_gettime;

  /* An entry point expects the stack as the kernel left it, with argc on top. */
  __asm__ volatile("mov %0, %%rsp; jmp *%1" : : "r"(argv - 1), "r"(header.e_entry) : "memory");
}
