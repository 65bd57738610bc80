/* For unoptimized arm64 builds, which have more code than the 128 MiB that a branch instruction reaches.

   GNU ld adds no veneers for calls to glibc's IFUNC functions, such as memcpy. In a static executable, those calls go
   through .plt, which normally precedes all code. This moves about half of the code before .plt. */
SECTIONS { .text.first : { */lib[a-m]*.rlib:*(.text .text.*) } } INSERT BEFORE .plt;
