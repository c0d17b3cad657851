# Converts between a pack, which holds a target's corpus in the repository, and the folder of files that libFuzzer needs.
# tests/fuzz/README.md describes the format.

# unpack_corpus PACK FOLDER: replaces the folder with one that has a file for each input.
unpack_corpus() {
  rm -rf "$2"
  mkdir -p "$2"
  perl -C0 -e '
    my $folder = shift;
    while (<STDIN>) {
      my ($name, $bytes) = /^([\w.-]+)(?: ([ -~]*))?$/ or die "line $. of the pack is not a name and an input\n";
      die "the pack has two inputs named $name\n" if -e "$folder/$name";
      $bytes =~ s/%([[:xdigit:]]{2})/chr hex $1/ge;
      open my $file, ">:raw", "$folder/$name" or die "$folder/$name: $!\n";
      print $file $bytes;
      close $file or die "$folder/$name: $!\n";
    }' "$2" <"$1"
}

# pack_corpus FOLDER PACK: replaces the pack. If that fails, the pack stays as it was.
pack_corpus() {
  perl -C0 -e '
    my $folder = shift;
    opendir my $entries, $folder or die "$folder: $!\n";
    for my $name (sort grep { -f "$folder/$_" } readdir $entries) {
      $name =~ /^[\w.-]+\z/ or die "$name: a name may have only letters, digits, dots, hyphens and underscores\n";
      open my $file, "<:raw", "$folder/$name" or die "$folder/$name: $!\n";
      my $bytes = join "", <$file>;
      # Editors remove a space at the end of a line.
      $bytes =~ s/([^ -~]|%| \z)/sprintf "%%%02X", ord $1/ge;
      print length $bytes ? "$name $bytes\n" : "$name\n";
    }' "$1" >"$1.pack" && mv "$1.pack" "$2"
}
